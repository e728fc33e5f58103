# The machine of the workflows. The scripts expect Debian 12, whose glibc the packages are built for.
# Clippy's lints change with Rust's version, so that is fixed.
FROM rust:1.100-bookworm
RUN rustup component add clippy rustfmt && rustup target add aarch64-unknown-linux-gnu

COPY --from=mambaorg/micromamba:2.9.0 /bin/micromamba /usr/local/bin/
# Debian's Node.js is too old for eslint and the agents.
COPY --from=node:26-bookworm-slim /usr/local/bin/node /usr/bin/
COPY --from=node:26-bookworm-slim /usr/local/lib/node_modules/npm /usr/lib/node_modules/npm
RUN ln -s ../lib/node_modules/npm/bin/npm-cli.js /usr/bin/npm && ln -s ../lib/node_modules/npm/bin/npx-cli.js /usr/bin/npx

# What scripts/package needs, and what a Debian machine has but its image lacks. scripts/test installs the rest.
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    busybox ca-certificates dpkg-dev fuse3 python3-pip python3-venv \
    gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user \
    iproute2 kmod less procps sudo

# The checkout belongs to the runner's user.
RUN git config --system --add safe.directory /src && git config --system --add safe.directory /src/.git
WORKDIR /src
