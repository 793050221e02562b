//! The objects of the API benchmarks.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use podium_qemu_tests::tools::Tool;
use podium_types::schema::{protobuf_envelope, write_protobuf};
use serde_json::{Value, json};

use super::client::{Call, JSON, PROTOBUF};

/// The namespaces for creates and gets, for lists, and for watches.
pub(crate) const NAMESPACES: [&str; 3] = ["created", "listed", "watched"];

const SETUP: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: gadgets, kind: Gadget}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {size: {type: integer, default: 1}, text: {type: string, maxLength: 1000}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: bench}
rules: [{apiGroups: ['', example.org], resources: [configmaps, pods, nodes, gadgets], verbs: [create, get, list, watch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: bench}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: bench}
subjects: [{kind: ServiceAccount, namespace: created, name: default}]
";

/// Creates the namespaces, the CRD and a role. Returns a ServiceAccount token with that role.
pub(crate) fn set_up(kubectl: &Tool) -> anyhow::Result<String> {
    let mut manifests = SETUP.to_owned();
    for name in NAMESPACES {
        manifests += &format!(
            "---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}}}}}\n\
             ---\n{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: default, namespace: {name}}}}}\n"
        );
    }
    kubectl.feed(&["apply", "--server-side", "-f", "-"], &manifests)?;
    kubectl.run(&["wait", "--for=condition=Established", "crd/gadgets.example.org"])?;
    Ok(kubectl.run(&["create", "token", "default", "--namespace=created"])?.trim().to_owned())
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    ConfigMap,
    Pod,
    Custom,
}

impl Kind {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMaps",
            Self::Pod => "Pods",
            Self::Custom => "custom objects",
        }
    }

    /// Builds a GET of a collection, with `suffix` appended to its path.
    pub(crate) fn get(self, namespace: &str, suffix: &str) -> Call {
        let (group, plural, media_type) = match self {
            Self::ConfigMap => ("api", "configmaps", PROTOBUF),
            Self::Pod => ("api", "pods", PROTOBUF),
            Self::Custom => ("apis/example.org", "gadgets", JSON),
        };
        Call::get(format!("/{group}/v1/namespaces/{namespace}/{plural}{suffix}"), media_type)
    }

    /// Builds the requests that create `object-N` for each of these numbers.
    pub(crate) fn create(
        self,
        namespace: &str,
        numbers: std::ops::Range<usize>,
    ) -> anyhow::Result<Vec<Call>> {
        numbers
            .map(|number| Ok(Call { body: self.body(number)?.into(), ..self.get(namespace, "") }))
            .collect()
    }

    fn body(self, number: usize) -> anyhow::Result<Vec<u8>> {
        // 0.5 kB with random values, so that lists do not compress unrealistically well.
        let random = |line: usize| {
            BuildHasherDefault::<DefaultHasher>::default().hash_one((number, line)) as u16
        };
        let text: String = (0..20)
            .map(|line| format!("server.setting{line:02} = {:05}\n", random(line)))
            .collect();
        let metadata = json!({"name": format!("object-{number}"), "labels": {"round": (number / super::OBJECTS).to_string()}});
        let (name, object) = match self {
            Self::ConfigMap => ("ConfigMap", json!({"metadata": metadata, "data": {"text": text}})),
            Self::Pod => (
                "Pod",
                json!({"metadata": metadata, "spec": {"schedulerName": "none", "containers": [container()]}}),
            ),
            Self::Custom => {
                let object = json!({"apiVersion": "example.org/v1", "kind": "Gadget", "metadata": metadata, "spec": {"text": text}});
                return Ok(object.to_string().into());
            }
        };
        let message = write_protobuf(
            &podium_types::Kind::built_in("", "v1", name),
            object.to_string().as_bytes(),
        )?;
        Ok([protobuf_envelope("v1", name, message.len()), message].concat())
    }
}

/// The container that the scale test also uses.
pub(crate) fn container() -> Value {
    json!({
        "name": "web", "image": "registry.example.org/shop/web:1.2.3",
        "ports": [{"containerPort": 8080}], "env": [{"name": "MODE", "value": "production"}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}},
    })
}
