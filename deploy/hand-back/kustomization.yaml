# Rollback to Weave Net 2.8 (docs/migrate.md). Save its manifest beside this file as weave-net.yaml. The patch adds
# a weave_py init container, which converts the state and the node for Weave Net. Our rules for network policy stay
# in force until Weave Net enforces the policies, and the DaemonSet of policy.yaml then removes them.
resources: [weave-net.yaml, policy.yaml]
images:
  - {name: weave-py, newName: weave-py, newTag: 0.5.0}
patches:
  - target: {kind: DaemonSet, name: weave-net}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      # The saved manifest identifies a version of the DaemonSet that has since been changed or deleted.
      metadata: {name: weave-net, resourceVersion: null, uid: null}
      spec:
        updateStrategy: {type: OnDelete, rollingUpdate: null}
        template:
          spec:
            initContainers:
              - name: weave-hand-back
                image: weave-py
                # Weave Net's plugin refuses CNI versions after 0.3.0, and it writes a configuration only if there is none.
                command:
                  - sh
                  - -ec
                  - |
                    weave stop --hand-back --keep-policy --db-prefix /weavedb/weave-net
                    file=/host/etc/cni/net.d/10-weave.conflist
                    if [ -e $file ] && ! grep -Eq '"cniVersion"\s*:\s*"0\.[123]\.0"' $file; then
                      mv -v $file $file.before
                    fi
                securityContext: {privileged: true}
                volumeMounts:
                  - {name: weavedb, mountPath: /weavedb}
                  - {name: hand-back-netns, mountPath: /run/netns, mountPropagation: HostToContainer}
                  - {name: hand-back-cni-conf, mountPath: /host/etc/cni/net.d}
            containers:
              # Without the device `datapath`, Weave Net refuses an existing bridge unless fastdp is turned off.
              - name: weave
                command:
                  - sh
                  - -c
                  - |
                    if [ -e /sys/class/net/weave ] && [ ! -e /sys/class/net/datapath ]; then
                      export WEAVE_NO_FASTDP=1
                    fi
                    if [ -z "$WEAVE_PASSWORD" ] && [ "$MESH_PASSWORD_USE" = required ]; then
                      export WEAVE_PASSWORD="${MESH_PASSWORD:?the Secret weave-mesh has no password}"
                      if [ "$MESH_FRAMES" = cleartext ]; then
                        export EXTRA_ARGS="$EXTRA_ARGS --trusted-subnets=0.0.0.0/0,::/0"
                      fi
                    fi
                    exec /home/weave/launch.sh
                # The password that our routers have generated, and how they use it.
                env:
                  - name: MESH_PASSWORD
                    valueFrom: {secretKeyRef: {name: weave-mesh, key: weave-passwd, optional: true}}
                  - name: MESH_PASSWORD_USE
                    valueFrom: {configMapKeyRef: {name: weave-net, key: password, optional: true}}
                  - name: MESH_FRAMES
                    valueFrom: {configMapKeyRef: {name: weave-net, key: frames, optional: true}}
            volumes:
              - {name: hand-back-netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
              - {name: hand-back-cni-conf, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
