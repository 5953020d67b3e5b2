"""The differential test against a current Valkey: newer commands and options, and keyspace notifications."""
