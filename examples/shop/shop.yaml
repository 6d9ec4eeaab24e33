# The application of docs/policy/tutorial.md: front calls api, and api calls db. The namespace town has two clients.
# All pods use the image of weave_py, for its Python.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
  - {apiVersion: v1, kind: Namespace, metadata: {name: town}}
  # Pods cannot be created before the account, which a controller would add a moment later.
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: tutorial, namespace: shop}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: tutorial, namespace: town}}

  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: programs, namespace: shop}
    data: &programs
      get: |
        #!/usr/bin/env python3
        """get HOST: print the first line of the host's web page."""
        import sys, urllib.request
        try:
            print(urllib.request.urlopen(f"http://{sys.argv[1]}/", timeout=2).readline(60).decode().strip())
        except OSError:
            print("no answer")
      serve: |
        #!/usr/bin/env python3
        """serve [HOST]: answer with this pod's name, and with the answer of the next tier."""
        import http.server, socket, sys, urllib.request
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                answers = [urllib.request.urlopen(f"http://{host}/", timeout=2).read() for host in sys.argv[1:]]
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b" -> ".join([socket.gethostname().encode(), *answers]))
        http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: programs, namespace: town}, data: *programs}

  - apiVersion: v1
    kind: Pod
    metadata: {name: front, namespace: shop, labels: {app: front}}
    spec: &pod
      serviceAccountName: tutorial
      terminationGracePeriodSeconds: 1
      volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
      containers:
        - &container
          name: main
          image: weave-py:0.5.0
          command: [serve, api]
          resources: {requests: {cpu: 50m}}
          volumeMounts: [{name: programs, mountPath: /usr/local/sbin}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: api, namespace: shop, labels: {app: api}}
    spec: {<<: *pod, containers: [{<<: *container, command: [serve, db]}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: db, namespace: shop, labels: {app: db}}
    spec: {<<: *pod, containers: [{<<: *container, command: [serve]}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: customer, namespace: town, labels: {app: customer}}
    spec: &client {<<: *pod, containers: [{<<: *container, command: [sleep, infinity]}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: intruder, namespace: town, labels: {app: intruder}}
    spec: *client

  - apiVersion: v1
    kind: Service
    metadata: {name: front, namespace: shop}
    spec: {selector: {app: front}, ports: [{port: 80, targetPort: 8080}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: api, namespace: shop}
    spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8080}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: db, namespace: shop}
    spec: {selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}
