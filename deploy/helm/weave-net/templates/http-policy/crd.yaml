{{- $found := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "httppolicies.weave.works" }}
{{- if or (.Values.httpPolicy).enabled (include "weave-net.owns" (list . $found)) -}}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httppolicies.weave.works
  labels:
    {{- include "weave-net.labels" . | nindent 4 }}
  annotations:
    # Deleting it would delete the users' policies.
    helm.sh/resource-policy: keep
spec:
  group: weave.works
  scope: Namespaced
  names: {kind: HTTPPolicy, plural: httppolicies, singular: httppolicy}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Ports, type: string, jsonPath: .spec.ports}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: Limits the HTTP requests that reach some ports of pods. It never allows a connection.
          required: [spec]
          properties:
            # Pruning a misspelt field would widen its rule. weave-npc reports it instead, and the rule allows nothing.
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [podSelector, ports]
              properties:
                podSelector:
                  type: object
                  description: A label selector for pods of this namespace.
                  x-kubernetes-preserve-unknown-fields: true
                  # Mistakes are refused here, since they would close the ports of the whole namespace.
                  properties:
                    matchLabels: {type: object, additionalProperties: {type: string}}
                    matchExpressions:
                      type: array
                      items:
                        type: object
                        required: [key, operator]
                        properties:
                          key: {type: string, minLength: 1}
                          operator: {type: string}
                          values: {type: array, items: {type: string}}
                        anyOf:
                          - {required: [values], properties: {operator: {enum: [In, NotIn]}, values: {minItems: 1}}}
                          - {properties: {operator: {enum: [Exists, DoesNotExist]}, values: {maxItems: 0}}}
                  anyOf:
                    - {required: [matchLabels], maxProperties: 1}
                    - {required: [matchExpressions], maxProperties: 1}
                    - {required: [matchLabels, matchExpressions], maxProperties: 2}
                    - {maxProperties: 0}
                ports:
                  type: array
                  description: Numbers or names of the pods' TCP ports, which must carry HTTP without TLS.
                  minItems: 1
                  maxItems: 32
                  items: {x-kubernetes-int-or-string: true, minimum: 1, maximum: 65535, pattern: "^[a-z0-9-]{1,15}$"}
                rules:
                  type: array
                  description: A request passes if it matches a rule of any HTTPPolicy for its port.
                  maxItems: 64
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      from:
                        type: array
                        nullable: true
                        description: Peers as in a NetworkPolicy. Without them, all clients.
                        maxItems: 64
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      matches:
                        type: array
                        nullable: true
                        description: Each has method, path and headers as in an HTTPRoute. Without them, all requests.
                        maxItems: 256
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
{{- end }}
