{{- /*
Limits what RBAC cannot: the routers share one account, and the verb `create` takes no name. From Kubernetes 1.30 on, a
pod's token names its node. render-manifests appends a comment to each line, so no scalar may span lines.
*/}}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weave-net
  labels:
    name: weave-net
    {{- include "weave-net.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [UPDATE], scope: "*"}
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE], scope: "*"}
  matchConditions:
    - name: by-router
      expression: "request.userInfo.username == 'system:serviceaccount:kube-system:weave-net'"
  variables:
    - {name: isNode, expression: "request.resource.resource == 'nodes'"}
    - {name: ownNodes, expression: "request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])"}
    - {name: labels, expression: "object.metadata.?labels.orValue({})"}
    - {name: oldLabels, expression: "oldObject.metadata.?labels.orValue({})"}
    # A router labels its full Node with that Node's UID. Another node's value would keep the router off that node.
    - {name: fullLabel, expression: "'weave.works/full'"}
    - {name: setsNone, expression: "variables.labels.all(key, variables.oldLabels[?key] == variables.labels[?key] || key == variables.fullLabel && variables.labels[key] == oldObject.metadata.uid)"}
    - {name: removesNone, expression: "variables.oldLabels.all(key, key in variables.labels || key == variables.fullLabel)"}
    - {name: keepsOwners, expression: "object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences"}
  validations:
    - expression: "!variables.isNode || object.metadata.name in variables.ownNodes"
      message: a router may change only the Node that its pod's token names
    - expression: "!variables.isNode || variables.setsNone && variables.removesNone && variables.keepsOwners"
      message: a router may not change the labels or owners of its Node
    - expression: "variables.isNode || object.metadata.name == 'weave-net'"
      message: a router may create only the ConfigMap weave-net
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weave-net
  labels:
    name: weave-net
    {{- include "weave-net.labels" . | nindent 4 }}
spec:
  policyName: weave-net
  validationActions: [Deny]
{{- end }}
