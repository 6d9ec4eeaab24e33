# The application of docs/clusters/tutorial.md, for each cluster. Replace CLUSTER by the cluster's name.
# Both pods use the image of weave_py, for its Python.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
  # Pods cannot be created before the account, which a controller would add a moment later.
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: tutorial, namespace: shop}}

  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: programs, namespace: shop}
    data:
      get: |
        #!/usr/bin/env python3
        """get HOST: print the host's web page."""
        import sys, urllib.request
        try:
            print(urllib.request.urlopen(f"http://{sys.argv[1]}/", timeout=2).read().decode())
        except OSError:
            print("no answer")
      serve: |
        #!/usr/bin/env python3
        """serve NAME: answer with this name, and with the client's address."""
        import http.server, sys
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.end_headers()
                self.wfile.write(f"{sys.argv[1]} answers {self.client_address[0]}".encode())
        http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever()

  - apiVersion: v1
    kind: Pod
    metadata: {name: web, namespace: shop, labels: {app: web}}
    spec: &pod
      serviceAccountName: tutorial
      terminationGracePeriodSeconds: 1
      volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
      containers:
        - &container
          name: main
          image: weave-py:0.5.0
          command: [serve, "CLUSTER"]
          resources: {requests: {cpu: 50m}}
          volumeMounts: [{name: programs, mountPath: /usr/local/sbin}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: client, namespace: shop, labels: {app: client}}
    spec: {<<: *pod, containers: [{<<: *container, command: [sleep, infinity]}]}

  - apiVersion: v1
    kind: Service
    metadata: {name: web, namespace: shop}
    spec: {selector: {app: web}, ports: [{name: http, port: 80}]}
