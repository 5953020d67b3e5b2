# Three nodes on one machine, without a login; see docs/install.md.
#   docker compose -f tools/packaging/compose.yaml run --build --rm ringkv-1 found --data /var/lib/ringkv    # only once
#   docker compose -f tools/packaging/compose.yaml up --build --wait
# Redis clients connect to redis://127.0.0.1:62791.
name: ringkv

x-node: &node
  image: ringkv
  pull_policy: never
  # Each node finds itself in this list by its host name.
  command:
    - serve
    - --data=/var/lib/ringkv
    - --bind=0.0.0.0
    - --open
    - --cores=1
    - --node=1=ringkv-1
    - --node=2=ringkv-2
    - --node=3=ringkv-3
  restart: unless-stopped
  # A node needs up to 15 s to stop.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges:true

# Only Redis and HTTP are published: their nodes forward requests. Clients of the binary protocol and of Redis Cluster connect
# to every node by its name, so they must be in the network of these services.
services:
  ringkv-1:
    <<: *node
    build:
      context: ../..
      dockerfile: tools/packaging/Dockerfile
    hostname: ringkv-1
    ports: ["127.0.0.1:62791:62791", "127.0.0.1:63791:63791", "127.0.0.1:8081:8081"]
    volumes: ["data-1:/var/lib/ringkv"]
  ringkv-2:
    <<: *node
    hostname: ringkv-2
    ports: ["127.0.0.1:62792:62791", "127.0.0.1:63792:63791", "127.0.0.1:8082:8081"]
    volumes: ["data-2:/var/lib/ringkv"]
  ringkv-3:
    <<: *node
    hostname: ringkv-3
    ports: ["127.0.0.1:62793:62791", "127.0.0.1:63793:63791", "127.0.0.1:8083:8081"]
    volumes: ["data-3:/var/lib/ringkv"]

volumes:
  data-1:
  data-2:
  data-3:
