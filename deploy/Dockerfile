# Builds the image: `docker build -f deploy/Dockerfile -t fated .` in the root of the repository.
# For another architecture add `--platform linux/arm64`, for both `docker buildx build --platform
# linux/amd64,linux/arm64`. The compiler always runs natively.
#
# deploy/releasing/image.py writes the same image without a container engine. Change both together.

FROM --platform=$BUILDPLATFORM rust:1.100-bookworm AS build
ARG BUILDARCH TARGETARCH
# The native compiler is also installed under its prefixed name, such as x86_64-linux-gnu-gcc.
RUN case "$TARGETARCH" in \
        amd64) tools=x86-64-linux-gnu target=x86_64-unknown-linux-gnu ;; \
        arm64) tools=aarch64-linux-gnu target=aarch64-unknown-linux-gnu ;; \
        *) echo "there is no image for $TARGETARCH; build it for amd64 or arm64" >&2; exit 1 ;; \
    esac \
    && if [ "$BUILDARCH" != "$TARGETARCH" ]; then \
        apt-get update && apt-get install -y --no-install-recommends "gcc-$tools" libc6-dev-"$TARGETARCH"-cross; \
    fi \
    && rustup target add "$target"
ENV CC_x86_64_unknown_linux_gnu=x86_64-linux-gnu-gcc \
    AR_x86_64_unknown_linux_gnu=x86_64-linux-gnu-ar \
    CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=x86_64-linux-gnu-gcc \
    CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc \
    AR_aarch64_unknown_linux_gnu=aarch64-linux-gnu-ar \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target,id=fated-$TARGETARCH \
    case "$TARGETARCH" in amd64) cpu=x86_64 ;; arm64) cpu=aarch64 ;; esac \
    && cargo build --profile dist --locked --bins --target "$cpu-unknown-linux-gnu" \
    && mkdir -p /out/bin \
    && for name in fated fatedctl fatedutl; do \
        "$cpu-linux-gnu-strip" -o "/out/bin/$name" "target/$cpu-unknown-linux-gnu/dist/$name" \
        || exit 1; \
    done

# Files of the image besides the binaries: links with etcd's program names, and an empty directory.
FROM build AS files
RUN mkdir -p /out/empty \
    && ln -s fated /out/bin/etcd \
    && ln -s fatedctl /out/bin/etcdctl \
    && ln -s fatedutl /out/bin/etcdutl

# The base image has the C library, but no shell and no package manager.
FROM gcr.io/distroless/cc-debian12:nonroot
LABEL org.opencontainers.image.title="fated" \
    org.opencontainers.image.description="A strongly consistent key-value store with etcd's v3 API" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=files /out/bin/ /usr/local/bin/
# A named volume takes its owner from the directory that it is mounted over. These are the data
# directories of etcd's image and of common Compose files for etcd, and one for certificates.
COPY --from=files --chown=65532:65532 /out/empty/ /var/etcd/
COPY --from=files --chown=65532:65532 /out/empty/ /var/lib/etcd/
COPY --from=files --chown=65532:65532 /out/empty/ /etcd-data/
COPY --from=files --chown=65532:65532 /out/empty/ /etcd_data/
COPY --from=files --chown=65532:65532 /out/empty/ /bitnami/etcd/
COPY --from=files --chown=65532:65532 /out/empty/ /certificates/
USER 65532:65532
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
# With TLS, set ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. They also apply to
# `docker exec NAME etcdctl`.
HEALTHCHECK --interval=10s --timeout=6s --start-period=60s \
    CMD ["/usr/local/bin/etcdctl", "endpoint", "health"]
# No entry point, as in etcd's image: a command starts with the name of a program.
CMD ["/usr/local/bin/fated"]
