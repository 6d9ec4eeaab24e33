# Lets teams ask about their own namespace. Set the image to that of the DaemonSet.
# Written by script/generate from the chart in deploy/helm/weave-net.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-queries
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: policyqueries.weave.works
  labels:
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
spec:
  group: weave.works
  scope: Namespaced
  names: {kind: PolicyQuery, plural: policyqueries, singular: policyquery}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          description: A question of 'kubectl weave npc' about this namespace, and its answer.
          required: [spec]
          properties:
            metadata:
              type: object
              # Eight names bound what the users of a namespace can store.
              properties: {name: {type: string, pattern: "^query-[0-7]$"}}
            spec:
              type: object
              required: [command]
              properties:
                command: {type: string, enum: [explain, flows]}
                json: {type: boolean}
                source: {type: string, maxLength: 400}
                destination: {type: string, maxLength: 400}
                port: {type: string, maxLength: 80}
                whyNot: {type: boolean}
                denied: {type: boolean}
                since: {type: string, maxLength: 80}
            status:
              type: object
              required: [code, output, errors]
              properties: {code: {type: integer}, output: {type: string}, errors: {type: string}}
---
# The usual roles that may read NetworkPolicies get this one. Bind it in a namespace for any other user.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-queries-ask
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
rules:
  - {apiGroups: [weave.works], resources: [policyqueries], verbs: [get, list, create, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-queries
  labels:
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
rules:
  - {apiGroups: [weave.works], resources: [policyqueries], verbs: [list, watch]}
  - {apiGroups: [weave.works], resources: [policyqueries/status], verbs: [patch]}
  # Flows that are older than a namespace belong to a previous one of that name.
  - {apiGroups: [""], resources: [namespaces], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-queries
  labels:
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weave-queries}
subjects:
  - {kind: ServiceAccount, name: weave-queries, namespace: kube-system}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: weave-queries
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weave-net
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: "weave-net"
spec:
  selector:
    matchLabels: {name: weave-queries}
  template:
    metadata:
      labels:
        name: weave-queries
        app.kubernetes.io/name: weave-net
        app.kubernetes.io/component: network
        app.kubernetes.io/instance: "weave-net"
    spec:
      serviceAccountName: weave-queries
      hostNetwork: true
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        seLinuxOptions: {}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: weave-queries
          image: "weave-py:0.5.0"
          imagePullPolicy: IfNotPresent
          args: [queries]
          env: [{name: WEAVE_HTTP_ADDR, value: /run/weave/weaver.sock}]
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: weave-run, mountPath: /run/weave, readOnly: true}]
      volumes: [{name: weave-run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}]
---  # needs 1.30, like appArmorProfile
apiVersion: admissionregistration.k8s.io/v1  # needs 1.30, like appArmorProfile
kind: ValidatingAdmissionPolicy  # needs 1.30, like appArmorProfile
metadata:  # needs 1.30, like appArmorProfile
  name: weave-queries  # needs 1.30, like appArmorProfile
  labels:  # needs 1.30, like appArmorProfile
    app.kubernetes.io/name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/component: network  # needs 1.30, like appArmorProfile
    app.kubernetes.io/instance: "weave-net"  # needs 1.30, like appArmorProfile
spec:  # needs 1.30, like appArmorProfile
  failurePolicy: Fail  # needs 1.30, like appArmorProfile
  matchConstraints:  # needs 1.30, like appArmorProfile
    resourceRules:  # needs 1.30, like appArmorProfile
      - {apiGroups: [weave.works], apiVersions: ["*"], resources: [policyqueries], operations: [CREATE], scope: "*"}  # needs 1.30, like appArmorProfile
  validations:  # needs 1.30, like appArmorProfile
    - expression: "!has(object.metadata.finalizers)"  # needs 1.30, like appArmorProfile
      message: a finalizer would let a reader of a namespace block its deletion  # needs 1.30, like appArmorProfile
---  # needs 1.30, like appArmorProfile
apiVersion: admissionregistration.k8s.io/v1  # needs 1.30, like appArmorProfile
kind: ValidatingAdmissionPolicyBinding  # needs 1.30, like appArmorProfile
metadata:  # needs 1.30, like appArmorProfile
  name: weave-queries  # needs 1.30, like appArmorProfile
  labels:  # needs 1.30, like appArmorProfile
    app.kubernetes.io/name: weave-net  # needs 1.30, like appArmorProfile
    app.kubernetes.io/component: network  # needs 1.30, like appArmorProfile
    app.kubernetes.io/instance: "weave-net"  # needs 1.30, like appArmorProfile
spec:  # needs 1.30, like appArmorProfile
  policyName: weave-queries  # needs 1.30, like appArmorProfile
  validationActions: [Deny]  # needs 1.30, like appArmorProfile
