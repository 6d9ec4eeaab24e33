# weave_py on Kubernetes 1.30 to 1.37: kubectl apply -f weave-daemonset.yaml
# For 1.27 to 1.29, delete the lines that name the field for AppArmor first (docs/kubernetes/install.md).
#
# The names and the selector are Weave Net's, so this manifest can be applied over an existing Weave Net. A node's state
# is in /var/lib/weave.
#
# Written by script/generate from the chart in deploy/helm/weave-net.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
---
# The routers write the mesh's password into this Secret. A password from a template would be in the release's history,
# and would change with every rendering. To choose one yourself, create the Secret weave-passwd.
apiVersion: v1
kind: Secret
metadata:
  name: weave-mesh
  namespace: kube-system
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
rules:
  # Nodes are the peers. Network policies select pods and namespaces.
  - apiGroups: [""]
    resources: [pods, namespaces, nodes]
    verbs: [get, list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [get, list, watch]
  # The pod range must not overlap a Service range.
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  # To warn of policies that nobody enforces.
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [crd.projectcalico.org]
    resources: [networkpolicies, globalnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies]
    verbs: [list, watch]
  # Learned policies select pods as their controllers do. The routers' DaemonSet selects the mesh's members.
  - apiGroups: [apps]
    resources: [deployments, statefulsets, daemonsets]
    verbs: [list]
  # `weave npc explain` must not take a Service's address for one outside the cluster.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  # `weave npc try` and `learn` find the pods behind a node port that has no selector.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  # To set the condition NetworkUnavailable of this node.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # Events of nodes and pods.
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-net
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
rules:
  # The ConfigMap lists the peers, and records which peer reclaims the addresses of a deleted node.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weave-net]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # The cluster's podSubnet, serviceSubnet and controlPlaneEndpoint.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kubeadm-config]
    verbs: [get]
  # Egress rules with domain names trust the responses of these Services.
  - apiGroups: [""]
    resources: [services]
    resourceNames: [kube-dns, weave-dns]
    verbs: [get]
  # A changed Secret rotates the password.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weave-passwd]
    verbs: [get, list, watch]
  # The first router generates the password. The right to create Secrets would yield tokens of other accounts.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weave-mesh]
    verbs: [get, list, watch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
spec:
  minReadySeconds: 5
  selector:
    matchLabels: {name: weave-net}
  updateStrategy:
    type: RollingUpdate
    # If you add requests, exchange these two values: the scheduler may evict a workload to fit a second pod.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels:
        name: weave-net
        app.kubernetes.io/name: weave-net
        app.kubernetes.io/component: network
        app.kubernetes.io/instance: "weave-net"
      annotations:
        container.apparmor.security.beta.kubernetes.io/weave: unconfined
        kubectl.kubernetes.io/default-container: weave
        prometheus.io/port: "6782"
        prometheus.io/scrape: "true"
    spec:
      serviceAccountName: weave-net
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      # A router gives this label to a node at its limit of pods, so that its new pod waits instead of evicting a workload.
      affinity: {"podAntiAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":[{"labelSelector":{"matchLabels":{"name":"weave-net"}},"topologyKey":"weave.works/full"}]}}
      tolerations:
        - effect: NoSchedule
          operator: Exists
        - effect: NoExecute
          operator: Exists
      dnsPolicy: ClusterFirstWithHostNet
      restartPolicy: Always
      terminationGracePeriodSeconds: 30
      securityContext:
        seLinuxOptions: {}
        # This profile allows the system calls of the capabilities below. It does not apply to privileged containers.
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Loads kernel modules, writes sysctls, and installs the CNI plugin and its configuration.
        - name: weave-init
          image: "weave-py:0.5.0"
          imagePullPolicy: IfNotPresent
          args: [init]
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - {name: HOST_ROOT, value: /host}
            - {name: EXPECT_NPC, value: "1"}
            # The runtime's configuration on the node can name other directories for CNI plugins.
            - {name: NODE_ROOT, value: /node}
          # With this limit the pod is Burstable, and does not share the CPU time that is left for BestEffort pods.
          resources: {requests: {cpu: "0"}, limits: {cpu: "2"}}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: node-root, mountPath: /node, readOnly: true}
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            - {name: lib-modules, mountPath: /lib/modules, readOnly: true}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
      containers:
        - name: weave
          image: "weave-py:0.5.0"
          imagePullPolicy: IfNotPresent
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - {name: INIT_CONTAINER, value: "true"}
            - {name: HOST_ROOT, value: /host}
            # Each start of the container has a new /dev.
            - {name: WEAVE_STARTED_FILE, value: /dev/weave-started}
            # Without the Secret weave-passwd, the routers generate a password, and keep it in weave-mesh.
            - name: WEAVE_PASSWORD
              valueFrom: {secretKeyRef: {name: weave-passwd, key: weave-passwd, optional: true}}
            - {name: WEAVE_PASSWORD_SECRET, value: weave-passwd}
            - {name: WEAVE_FLOW_CACHE, value: "on"}
          # This passes once the router has taken over. Until then, the node's old pod answers on the ports.
          # It waits by itself, since each failure would be a Warning Event.
          startupProbe:
            exec: {command: [sh, -c, "until test -e /dev/weave-started; do sleep 0.5; done"]}
            timeoutSeconds: 60
            periodSeconds: 2
            failureThreshold: 4
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 6784, path: "/status?ready"}
            periodSeconds: 10
            timeoutSeconds: 5
          # No liveness probe: restarting an overloaded router would only slow it down further.
          securityContext:
            readOnlyRootFilesystem: true
            # The default profile forbids writing the sysctls of interfaces. Before 1.30 the pod's annotation says this.
            appArmorProfile: {type: Unconfined}
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, NET_RAW, NET_BROADCAST, SYS_ADMIN]
          volumeMounts:
            - {name: weavedb, mountPath: /weavedb}
            - {name: weave-run, mountPath: /run/weave}
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: machine-id, mountPath: /host/etc/machine-id, readOnly: true}
            - {name: dbus, mountPath: /host/var/lib/dbus, readOnly: true}
            # Lets 'weave doctor' check whether the runtime uses the plugin.
            - {name: cni-bin, mountPath: /host/opt/cni/bin, readOnly: true}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d, readOnly: true}
            - {name: tun, mountPath: /dev/net/tun}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
        - name: weave-npc
          image: "weave-py:0.5.0"
          imagePullPolicy: IfNotPresent
          command: [weave-npc]
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - {name: WEAVE_FLOW_HISTORY, value: "/var/lib/weave/npc/flows.jsonl.gz"}
            - {name: WEAVE_NPC_STARTED_FILE, value: "/dev/shm/weave-npc-started"}
            - {name: WEAVE_NPC_USER, value: "65533"}
          # This passes once it has compiled the policies. The old pod enforces them until it ends.
          startupProbe:
            exec: {command: [sh, -c, "until test -e /dev/shm/weave-npc-started; do sleep 0.5; done"]}
            timeoutSeconds: 60
            periodSeconds: 2
            failureThreshold: 5
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 6781, path: "/metrics?ready"}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # It gives up SETUID when it has created its socket and become WEAVE_NPC_USER.
              add: [NET_ADMIN, SETUID]
          volumeMounts:
            - {name: npc-state, mountPath: /var/lib/weave/npc}
            - {name: weave-run, mountPath: /run/weave}
            - {name: npc-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        - {name: weavedb, hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}}
        # The history of flows. weave-npc gets only this part, since the router's has the passwords.
        - {name: npc-state, hostPath: {path: /var/lib/weave/npc, type: DirectoryOrCreate}}
        # The pod's usual token, but with mode 0400: only the API proxy of weave-npc, which stays root, can read it.
        - name: npc-token
          projected:
            defaultMode: 256
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3607}
              - configMap: {name: kube-root-ca.crt}
        - {name: weave-run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        - {name: node-root, hostPath: {path: /}}
        - {name: cni-bin, hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}}
        # The peer name is derived from these files, at the same paths as in Weave Net.
        - {name: machine-id, hostPath: {path: /etc/machine-id, type: FileOrCreate}}
        - {name: dbus, hostPath: {path: /var/lib/dbus, type: DirectoryOrCreate}}
        - {name: lib-modules, hostPath: {path: /lib/modules}}
        - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
        - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
---  # needs 1.30, like appArmorProfile
apiVersion: admissionregistration.k8s.io/v1  # needs 1.30, like appArmorProfile
kind: ValidatingAdmissionPolicy  # needs 1.30, like appArmorProfile
metadata:  # needs 1.30, like appArmorProfile
  name: weave-net  # needs 1.30, like appArmorProfile
  labels:  # needs 1.30, like appArmorProfile
    name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/component: network  # needs 1.30, like appArmorProfile
    app.kubernetes.io/instance: "weave-net"  # needs 1.30, like appArmorProfile
spec:  # needs 1.30, like appArmorProfile
  failurePolicy: Fail  # needs 1.30, like appArmorProfile
  matchConstraints:  # needs 1.30, like appArmorProfile
    resourceRules:  # needs 1.30, like appArmorProfile
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [UPDATE], scope: "*"}  # needs 1.30, like appArmorProfile
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE], scope: "*"}  # needs 1.30, like appArmorProfile
  matchConditions:  # needs 1.30, like appArmorProfile
    - name: by-router  # needs 1.30, like appArmorProfile
      expression: "request.userInfo.username == 'system:serviceaccount:kube-system:weave-net'"  # needs 1.30, like appArmorProfile
  variables:  # needs 1.30, like appArmorProfile
    - {name: isNode, expression: "request.resource.resource == 'nodes'"}  # needs 1.30, like appArmorProfile
    - {name: ownNodes, expression: "request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])"}  # needs 1.30, like appArmorProfile
    - {name: labels, expression: "object.metadata.?labels.orValue({})"}  # needs 1.30, like appArmorProfile
    - {name: oldLabels, expression: "oldObject.metadata.?labels.orValue({})"}  # needs 1.30, like appArmorProfile
    # A router labels its full Node with that Node's UID. Another node's value would keep the router off that node.  # needs 1.30, like appArmorProfile
    - {name: fullLabel, expression: "'weave.works/full'"}  # needs 1.30, like appArmorProfile
    - {name: setsNone, expression: "variables.labels.all(key, variables.oldLabels[?key] == variables.labels[?key] || key == variables.fullLabel && variables.labels[key] == oldObject.metadata.uid)"}  # needs 1.30, like appArmorProfile
    - {name: removesNone, expression: "variables.oldLabels.all(key, key in variables.labels || key == variables.fullLabel)"}  # needs 1.30, like appArmorProfile
    - {name: keepsOwners, expression: "object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences"}  # needs 1.30, like appArmorProfile
  validations:  # needs 1.30, like appArmorProfile
    - expression: "!variables.isNode || object.metadata.name in variables.ownNodes"  # needs 1.30, like appArmorProfile
      message: a router may change only the Node that its pod's token names  # needs 1.30, like appArmorProfile
    - expression: "!variables.isNode || variables.setsNone && variables.removesNone && variables.keepsOwners"  # needs 1.30, like appArmorProfile
      message: a router may not change the labels or owners of its Node  # needs 1.30, like appArmorProfile
    - expression: "variables.isNode || object.metadata.name == 'weave-net'"  # needs 1.30, like appArmorProfile
      message: a router may create only the ConfigMap weave-net  # needs 1.30, like appArmorProfile
---  # needs 1.30, like appArmorProfile
apiVersion: admissionregistration.k8s.io/v1  # needs 1.30, like appArmorProfile
kind: ValidatingAdmissionPolicyBinding  # needs 1.30, like appArmorProfile
metadata:  # needs 1.30, like appArmorProfile
  name: weave-net  # needs 1.30, like appArmorProfile
  labels:  # needs 1.30, like appArmorProfile
    name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/component: network  # needs 1.30, like appArmorProfile
    app.kubernetes.io/instance: "weave-net"  # needs 1.30, like appArmorProfile
spec:  # needs 1.30, like appArmorProfile
  policyName: weave-net  # needs 1.30, like appArmorProfile
  validationActions: [Deny]  # needs 1.30, like appArmorProfile
