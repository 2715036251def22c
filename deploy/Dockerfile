# An image with all programs: fulcrum-shard-node, fulcrum-router, fulcrum-coordinator and fulcrum.
#
#   cargo xtask image                       builds it and tags it with version and commit
#   docker build -f deploy/Dockerfile .     builds it without these tags
#
# BUILDER is the image that compiles the programs. RUNTIME is the base of the final image. RUNTIME
# needs a C library at least as new as BUILDER's, and a shell, because the chart derives the number
# of a node from the name of its pod. If the folder prebuilt/ exists, its programs are used and
# nothing is compiled. BuildKit is not required. The workflows use the Rust version of BUILDER, too.
ARG BUILDER=rust:1.100.1-bookworm
ARG RUNTIME=debian:bookworm-slim

FROM ${BUILDER} AS build
WORKDIR /source
COPY . .
RUN if [ -d prebuilt ]; then cp -r prebuilt /programs; else \
      cargo build --release --locked --bin fulcrum --bin fulcrum-shard-node --bin fulcrum-router --bin fulcrum-coordinator \
      && mkdir /programs \
      && for program in fulcrum fulcrum-shard-node fulcrum-router fulcrum-coordinator; do \
           cp "target/release/$program" /programs/ || exit 1; \
         done; \
    fi
# Backups to object storage need certificate authorities, which slim images lack.
RUN mkdir /certs && for file in /etc/ssl/certs/ca-certificates.crt ca-certificates.crt; do \
      if [ -f "$file" ]; then cp "$file" /certs/; fi; \
    done

FROM ${RUNTIME}
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="Fulcrum" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
# New volumes inherit the owner of the data folder. The rest of the file system can be read-only.
RUN mkdir -p /var/lib/fulcrum && chown 10001:10001 /var/lib/fulcrum
COPY --from=build /programs/ /usr/local/bin/
COPY --from=build /certs/ /etc/ssl/certs/
USER 10001:10001
EXPOSE 7400 7401 7450 9400
CMD ["fulcrum", "--help"]
