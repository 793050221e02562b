//! Prints `build/kubernetes.json`: the JSON schemas of the served Kubernetes kinds, as k8s-openapi defines them (`make update-schemas`).

use k8s_openapi::schemars::SchemaGenerator;
use k8s_openapi::schemars::generate::SchemaSettings;

/// Extracts the schema types from the list of kinds.
macro_rules! kinds {
    (
        travelling { $($travelling:ty;)* }
        $($group:ident $(with $shared:ident)? { $($constant:ident = $module:ident $(: $($schema:ty),+)?;)* })*
    ) => {
        use k8s_openapi::api::{apps, authentication, authorization, autoscaling, certificates};
        use k8s_openapi::api::{coordination, core, discovery, events, networking, policy, rbac};
        use k8s_openapi::api::{admissionregistration, batch, flowcontrol, node, resource, scheduling, storage};
        use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
        use k8s_openapi::apimachinery::pkg::apis::meta;

        /// Adds the schemas of all listed types.
        pub(crate) fn add(generator: &mut k8s_openapi::schemars::SchemaGenerator) {
            $(generator.subschema_for::<$travelling>();)*
            $($($($(generator.subschema_for::<$schema>();)+)?)*)*
        }
    };
}

#[path = "../src/kinds.rs"]
mod kinds;

fn main() {
    let mut generator = SchemaGenerator::new(SchemaSettings::draft2020_12());
    kinds::add(&mut generator);
    let definitions = generator.take_definitions(true);
    // One type per line keeps the differences between Kubernetes versions readable.
    let lines: Vec<String> =
        definitions.iter().map(|(name, schema)| format!("{name:?}:{schema}")).collect();
    println!("{{\n{}\n}}", lines.join(",\n"));
}
