# A Skep node: a manager, a worker with its own engine, or a client. Built by deploy/image/build.
#
# BASE is any Debian 12 image. The script supplies one that already has all packages, so the build needs no network.
# With any other base, including the default, missing packages are installed with apt.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS base
LABEL io.skep.image=node
COPY packages /usr/share/skep/packages
RUN set -e; \
    grep -v '^#' /usr/share/skep/packages > /tmp/wanted; \
    if ! xargs dpkg-query --show < /tmp/wanted > /dev/null 2>&1; then \
      apt-get -qq update; \
      DEBIAN_FRONTEND=noninteractive xargs apt-get -qq install -y --no-install-recommends < /tmp/wanted; \
      rm -rf /var/lib/apt/lists/*; \
    fi; \
    rm /tmp/wanted

FROM base AS installed
COPY wheels /wheels
# Unlike pip, compile on all CPUs. Like pip, skip files that are meant for other Python versions.
RUN python3 -m venv /opt/skep && \
    /opt/skep/bin/pip -q install --no-compile --no-index --no-deps --require-hashes --find-links /wheels -r /wheels/requirements.txt && \
    /opt/skep/bin/pip -q uninstall -y pip setuptools && \
    { /opt/skep/bin/python -m compileall -qq -j 0 /opt/skep/lib || true; }

FROM base
COPY --from=installed /opt/skep /opt/skep
COPY entrypoint.py /opt/skep/bin/skep-node
# A test image that needs no registry: `docker import /usr/share/skep/busybox.tar busybox:test`.
RUN chmod 755 /opt/skep/bin/skep-node && \
    mkdir -p /tmp/root/bin /tmp/root/tmp && \
    cp /bin/busybox /tmp/root/bin/ && \
    for name in $(busybox --list); do [ -e /tmp/root/bin/$name ] || ln -s busybox /tmp/root/bin/$name; done && \
    tar -C /tmp/root -cf /usr/share/skep/busybox.tar . && \
    rm -r /tmp/root
ENV PATH=/opt/skep/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# tini reaps the orphaned processes of tasks.
ENTRYPOINT ["/usr/bin/tini", "--", "skep-node"]
