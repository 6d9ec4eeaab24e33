# The application of docs/policy/http.md: a file server and two clients. They use the image of weave_py, for its Python.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: library}}
  # Pods cannot be created before the account, which a controller would add a moment later.
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: tutorial, namespace: library}}
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: programs, namespace: library}
    data:
      ask: |
        #!/usr/bin/env python3
        """ask METHOD PATH: print the status of the file server's response."""
        import http.client, sys
        connection = http.client.HTTPConnection("files", timeout=10)
        connection.request(*sys.argv[1:])
        print(connection.getresponse().status)
  - apiVersion: v1
    kind: Pod
    metadata: {name: reader, namespace: library, labels: {app: reader}}
    spec: &pod
      serviceAccountName: tutorial
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
      containers:
        - &container
          name: main
          image: weave-py:0.5.0
          command: [sleep, infinity]
          resources: {requests: {cpu: 50m}}
          volumeMounts: [{name: programs, mountPath: /usr/local/sbin}]
  - {apiVersion: v1, kind: Pod, metadata: {name: visitor, namespace: library}, spec: *pod}
  - apiVersion: v1
    kind: Pod
    metadata: {name: files, namespace: library, labels: {app: files}}
    spec:
      <<: *pod
      containers:
        - <<: *container
          command: [python3, -m, http.server, --directory=/usr, "8080"]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {port: http, path: /}, periodSeconds: 2}
  - apiVersion: v1
    kind: Service
    metadata: {name: files, namespace: library}
    spec: {selector: {app: files}, ports: [{port: 80, targetPort: http}]}
