# Offers the Service web to all joined clusters, as web.shop.svc.clusterset.local. See docs/clusters/tutorial.md.
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: web, namespace: shop}
