# The image that holds a pod's namespaces. BASE is the image of test pods.
ARG BASE
FROM ${BASE} AS tools
FROM scratch
COPY --from=tools /usr/bin/busybox /bin/sleep
ENTRYPOINT ["/bin/sleep", "inf"]
