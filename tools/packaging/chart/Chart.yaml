apiVersion: v2
name: ringkv
description: A sharded, replicated, strongly consistent key-value store that speaks the Redis protocol
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
