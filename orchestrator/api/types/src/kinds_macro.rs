//! Kind registration macro, which expands the list in `kinds.rs` into modules, constants and resource definitions.

macro_rules! kinds {
    (
        travelling { $($travelling:ty;)* }
        $($group:ident $(with $shared:ident)? { $($constant:ident = $module:ident $(: $($schema:ty),+)?;)* })*
    ) => {
        $(
            #[doc = concat!("The group `", stringify!($group), "`.")]
            pub mod $group { $(pub mod $shared;)? $(pub mod $module;)* }
        )*

        /// Resources by name.
        pub mod resources {
            $($(
                #[doc = concat!("Of [`super::", stringify!($group), "::", stringify!($module), "`].")]
                pub use super::$group::$module::RESOURCE as $constant;
            )*)*
        }

        /// The names of all built-in resources, available without building their definitions.
        pub(crate) const NAMES: &[$crate::GroupResource] =
            &[$($($group::$module::RESOURCE,)*)*];

        /// Every built-in kind in every version that is served, in the order of discovery.
        pub fn served() -> &'static [std::sync::Arc<$crate::Resource>] {
            static SERVED: std::sync::OnceLock<Vec<std::sync::Arc<$crate::Resource>>> =
                std::sync::OnceLock::new();
            SERVED.get_or_init(|| {
                let definitions = [$($($group::$module::definition(),)*)*];
                let resources = definitions.into_iter().map(std::sync::Arc::new);
                let mut resources: Vec<_> =
                    resources.flat_map(|definition| $crate::Resource::all_of(&definition)).collect();
                // Clients use the first match, so the storage version comes first.
                resources.sort_by_key(|resource| !resource.is_stored_form());
                resources
            })
        }

        /// The types of k8s-openapi that the schemas are derived from, for the tests that compare both.
        #[cfg(test)]
        pub(crate) mod typed {
            use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
            use k8s_openapi::api::{apps, authentication, authorization, batch, certificates, coordination};
            use k8s_openapi::api::{core, discovery, events, networking, policy, rbac, scheduling};
            use k8s_openapi::api::{admissionregistration, autoscaling, flowcontrol, node, resource, storage};

            /// A callback that is called with the k8s-openapi type of every stored kind.
            pub(crate) trait Visitor {
                fn visit<T>(&mut self)
                where
                    T: k8s_openapi::Resource + k8s_openapi::DeepMerge,
                    T: serde::Serialize + serde::de::DeserializeOwned;
            }

            pub(crate) fn visit_all(visitor: &mut impl Visitor) {
                $($($($(visitor.visit::<$schema>();)+)?)*)*
            }
        }

        /// Looks up a built-in resource by its storage name, in its storage version.
        #[must_use]
        pub fn stored(names: &$crate::GroupResource) -> Option<&'static std::sync::Arc<$crate::Resource>> {
            served().iter().find(|resource| resource.is_stored_form() && resource.names == *names)
        }

        /// Looks up a built-in resource by group, version and kind.
        #[must_use]
        pub fn of_kind(
            group: &str,
            version: &str,
            name: &str,
        ) -> Option<&'static std::sync::Arc<$crate::Resource>> {
            served().iter().find(|resource| resource.kind.is(group, version, name))
        }
    };
}
