# For Kubernetes 1.30 and later, which deprecate the AppArmor annotation that earlier releases need:
#
#     kubectl -n kube-system patch daemonset weave-net --patch-file deploy/apparmor.yaml
spec:
  template:
    metadata:
      annotations:
        container.apparmor.security.beta.kubernetes.io/weave: null
    spec:
      containers:
        - name: weave
          securityContext:
            appArmorProfile: {type: Unconfined}
