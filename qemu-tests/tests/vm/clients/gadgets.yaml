apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: gadgets, kind: Gadget, shortNames: [gd]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      scale: {specReplicasPath: .spec.count, statusReplicasPath: .status.count}
    additionalPrinterColumns:
    - {name: Count, type: integer, jsonPath: .spec.count}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              count: {type: integer, default: 1, description: How many there are of it.}
            x-kubernetes-validations:
            - {rule: self.count < 10, message: that is too many}
          status:
            type: object
            properties:
              count: {type: integer}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: lucky}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [example.org], apiVersions: [v1], operations: [CREATE], resources: [gadgets]}
  validations:
  - {expression: object.spec.count != 7, message: seven is taken}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: lucky}
spec: {policyName: lucky, validationActions: [Deny]}
