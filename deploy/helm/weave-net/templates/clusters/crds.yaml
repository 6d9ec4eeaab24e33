{{- /* Outlines of the CRDs of SIG Multicluster, with the same names and versions. The full ones are left alone. */}}
{{- if and (.Values.clusters).name (dig "crds" true (.Values.clusters | default dict)) }}
{{- range $kind, $shortName := dict "ServiceExport" "svcex" "ServiceImport" "svcim" }}
{{- $name := print (lower $kind) "s.multicluster.x-k8s.io" }}
{{- $found := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name }}
{{- $labels := dig "metadata" "labels" (dict) $found }}
{{- $isOurs := eq (get $labels "app.kubernetes.io/part-of") "weave-clusters" }}
{{- if or (not $found) (and $isOurs (not (hasKey $labels "multicluster.x-k8s.io/release-version"))) }}
{{- $isExport := eq $kind "ServiceExport" }}
{{ include "weave-net.gatewayObject" (list "apiextensions.k8s.io/v1" "CustomResourceDefinition" $name) }}
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: {{ $kind }}, plural: {{ lower $kind }}s, singular: {{ lower $kind }}, shortNames: [{{ $shortName }}]}
  versions:
    # Every release of the full CRDs has v1alpha1, and none can be applied that lacks the stored version.
    - name: v1alpha1
      storage: true
      served: true
      subresources: {status: {}}
      schema: &schema
        openAPIV3Schema:
          type: object
          description: {{ ternary "Shares the Service of this name with joined clusters." "A Service that joined clusters export." $isExport }}
          properties:
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
            spec:
              type: object
              {{- if $isExport }}
              properties:
                exportedLabels: {type: object, additionalProperties: {type: string}, description: Labels of the imports.}
                exportedAnnotations: {type: object, additionalProperties: {type: string}, description: Annotations of the imports.}
              {{- else }}
              x-kubernetes-preserve-unknown-fields: true
              {{- end }}
      additionalPrinterColumns: &columns
        {{- if not $isExport }}
        - {name: Type, type: string, jsonPath: .spec.type}
        - {name: IP, type: string, jsonPath: .spec.ips}
        {{- end }}
        {{- range ternary (list "Valid" "Ready" "Conflict") (list "Ready") $isExport }}
        - {name: {{ . }}, type: string, jsonPath: '.status.conditions[?(@.type=="{{ . }}")].status'}
        {{- end }}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    - {name: v1beta1, storage: false, served: true, subresources: {status: {}}, schema: *schema, additionalPrinterColumns: *columns}
{{- end }}
{{- end }}
{{- end }}
