# The image of test pods.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && apt-get install -y --no-install-recommends bind9-dnsutils busybox-static curl iperf3 iproute2 iputils-ping \
    && rm -rf /var/lib/apt/lists/*
COPY responder.py /
CMD ["python3", "-I", "-S", "/responder.py"]
