# An image with ringkv and ringkv-bench; see docs/install.md. Build it in the root of the repository:
#   docker build -f tools/packaging/Dockerfile -t ringkv .

FROM rust:1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev python3
WORKDIR /src
# This includes .git, from which `--version` gets the commit.
COPY . .
# The training of tools/release/pgo should see io_uring, which `docker build` does not allow.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    tools/package --no-pgo --out /packages \
    && mkdir /staged \
    && tar -C /staged --strip-components=1 -xf /packages/*.tar.gz

FROM debian:bookworm-slim
# The health check needs curl, and a backup to S3 the CA certificates.
# Kubernetes needs a numeric user to see that it is not root.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 ringkv \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/ringkv --shell /usr/sbin/nologin ringkv \
    && install -d -m 700 -o ringkv -g ringkv /var/lib/ringkv
COPY --from=build /staged/ /usr/local/
USER 10001:10001
VOLUME /var/lib/ringkv
# The binary protocol, the other nodes, HTTP, Redis, and the two ports for Redis clients of the namespaces.
EXPOSE 7051 7061 8081 62791 63791 64791
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["curl", "-fsS", "http://127.0.0.1:8081/ready"]
ENTRYPOINT ["ringkv"]
# This command refuses to start until the operator allows ports without a login (--open), or gives a configuration with TLS.
CMD ["serve", "--data", "/var/lib/ringkv", "--bind", "0.0.0.0"]
