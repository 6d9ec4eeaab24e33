apiVersion: weave.works/v1alpha1
kind: HTTPPolicy
metadata: {name: files, namespace: library}
spec:
  podSelector: {matchLabels: {app: files}}
  ports: [http]
  rules:
    - from: [{podSelector: {matchLabels: {app: reader}}}]
      matches:
        - {method: GET, path: {type: PathPrefix, value: /share}}
