//! The kinds of objects that a stack consists of.

use podium_types::k8s::api::apps::v1::{DaemonSet, Deployment};
use podium_types::k8s::api::batch::v1::Job;
use podium_types::k8s::api::core::v1::{ConfigMap, PersistentVolumeClaim, Secret, Service};
use podium_types::k8s::api::networking::v1::{Ingress, NetworkPolicy};
use serde_json::Value;

macro_rules! objects {
    ($($kind:ident),*) => {
        #[derive(Clone, Debug, PartialEq)]
        pub enum Object {
            $($kind(Box<$kind>),)*
        }

        impl Object {
            #[must_use]
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Self::$kind(_) => stringify!($kind),)*
                }
            }

            #[must_use]
            pub fn name(&self) -> &str {
                match self {
                    $(Self::$kind(object) => object.metadata.name.as_deref().unwrap_or_default(),)*
                }
            }

            pub(super) fn annotate(&mut self, key: &str, value: String) {
                let metadata = match self {
                    $(Self::$kind(object) => &mut object.metadata,)*
                };
                metadata.annotations.get_or_insert_default().insert(key.to_owned(), value);
            }

            #[must_use]
            pub fn to_json(&self) -> Value {
                match self {
                    $(Self::$kind(object) => serde_json::json!(object),)*
                }
            }
        }

        $(impl From<$kind> for Object {
            fn from(object: $kind) -> Self {
                Self::$kind(Box::new(object))
            }
        })*
    };
}

objects!(
    ConfigMap,
    DaemonSet,
    Deployment,
    Ingress,
    Job,
    NetworkPolicy,
    PersistentVolumeClaim,
    Secret,
    Service
);

/// Returns `None` for an empty list, so that the manifests leave it out.
pub(super) fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}
