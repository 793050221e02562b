//! BackendTLSPolicy (GEP-1897): selects the policy of a Service port and resolves its CA certificates.
//!
//! A policy for the port takes precedence over one for the entire Service, and the oldest wins a tie. An invalid policy
//! fails closed: requests get status 500 and are never sent in plaintext.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::{Backend, BackendTls, is_ca_bundle};
use podium_types::gateway::{BACKEND_TLS_POLICIES, CA_KEY, ca_config_map, target};
use podium_types::{ObjectKey, object};
use podium_views::gateway::{BackendValidation, SubjectAltName};
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder, read_data};
use crate::decode::decode_field;
use crate::{Cluster, ServicePort, quota};

/// All BackendTLSPolicies, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) all: Vec<Policy>,
    /// The indexes of the policies for each Service and port name. `None` stands for all ports.
    by_target: BTreeMap<(ObjectKey, Option<String>), BTreeSet<usize>>,
}

#[derive(Debug, Default)]
pub(crate) struct Policy {
    pub(crate) object: Value,
    /// The indexes of the Gateways that route to one of the policy's targets. The `bool` is true if this is the oldest
    /// policy for at least one such target.
    pub(crate) ancestors: BTreeMap<usize, bool>,
    /// The index of the policy's TLS settings in the route table. `None` until a route uses one of the policy's
    /// targets.
    pub(crate) settings: Option<Result<usize, RouteProblem>>,
    /// The first CA reference that could not be resolved.
    pub(crate) unresolved: Option<RouteProblem>,
}

impl Policies {
    pub(crate) fn read(cluster: &dyn Cluster) -> Self {
        let mut policies = Self::default();
        let mut objects = cluster.list(&BACKEND_TLS_POLICIES, None);
        objects.sort_by_cached_key(object::creation_timestamp);
        for (index, object) in objects.into_iter().enumerate() {
            let namespace = object::namespace(&object);
            for reference in object::list_at(&object, &["spec", "targetRefs"]) {
                let service = target(reference, "Service", namespace);
                let Some(service) = service.filter(|key| key.namespace == namespace) else {
                    continue;
                };
                let port = object::str_at(reference, &["sectionName"]).map(str::to_owned);
                policies.by_target.entry((service, port)).or_default().insert(index);
            }
            policies.all.push(Policy { object, ..Policy::default() });
        }
        policies
    }
}

impl TableBuilder<'_> {
    /// Adds TLS to a backend that has a policy, and records the Gateways that use it. Returns `None` if the policy is
    /// invalid.
    pub(crate) fn apply_tls_policy(
        &mut self,
        backend: Backend,
        gateways: &[usize],
    ) -> Option<Backend> {
        let port = self.backends.get(&backend.name)?.clone();
        let mut selected = None;
        // A policy for this port precedes one for the whole Service, and among those the oldest wins. The others are
        // resolved too, for their status.
        for section in [Some(port.port.clone()), None] {
            let indexes = self.policies.by_target.get(&(port.service.clone(), section));
            for (rank, index) in indexes.into_iter().flatten().enumerate() {
                let policy = &mut self.policies.all[*index];
                for gateway in gateways {
                    let is_oldest_for_a_target = policy.ancestors.entry(*gateway).or_default();
                    *is_oldest_for_a_target |= rank == 0;
                }
                if policy.settings.is_none() {
                    let settings = policy.resolve(self.cluster).and_then(|settings| {
                        let bytes = settings.ca_bundle.as_ref().map_or(0, String::len);
                        let points = quota::HOST + bytes / quota::CERTIFICATE_BYTES;
                        let charged = self.table_quota.take(&port.service.namespace, points);
                        charged.map_err(|problem| RouteProblem::new("Invalid", problem.message))?;
                        self.table.backend_tls.push(settings);
                        Ok(self.table.backend_tls.len() - 1)
                    });
                    policy.settings = Some(settings);
                }
                selected = selected.or_else(|| policy.settings.clone());
            }
        }
        let Some(selected) = selected else { return self.apply_app_protocol(backend, &port) };
        // Ingresses, TLSRoutes and TCPRoutes may use the same port without the policy.
        let name = format!("{}+TLS", backend.name);
        let tls = Some(selected.ok()?);
        self.backends.insert(name.clone(), port);
        Some(Backend { name, tls, ..backend })
    }

    /// Adds TLS without verification to a backend whose port has the `appProtocol` https.
    fn apply_app_protocol(&mut self, backend: Backend, port: &ServicePort) -> Option<Backend> {
        if !self.service(&port.service)?.expects_tls(&port.port) {
            return Some(backend);
        }
        let ObjectKey { namespace, name, .. } = &port.service;
        let server_name = format!("{name}.{namespace}.svc");
        let tls = BackendTls { server_name, skips_verification: true, ..BackendTls::default() };
        self.add_tls(&backend, namespace, "appProtocol", tls).ok()
    }
}

impl Policy {
    /// Builds the policy's TLS settings, and records the first CA reference that cannot be resolved.
    fn resolve(&mut self, cluster: &dyn Cluster) -> Result<BackendTls, RouteProblem> {
        let validation: BackendValidation = decode_field(&self.object, &["spec", "validation"])
            .map_err(|problem| RouteProblem::new("Invalid", problem.message))?;
        let references = validation.ca_certificate_refs.as_slice();
        let mut bundles = Vec::new();
        for reference in references {
            match read_ca_bundle(cluster, reference, object::namespace(&self.object)) {
                Ok(bundle) => bundles.push(bundle),
                Err(problem) => self.unresolved = self.unresolved.take().or(Some(problem)),
            }
        }
        if let Some(problem) = &self.unresolved
            && bundles.is_empty()
        {
            return Err(RouteProblem::new("NoValidCACertificate", problem.message.clone()));
        }
        let ca_bundle = match (validation.well_known_ca_certificates.as_str(), references) {
            ("System", []) => None,
            ("", [_, ..]) => Some(bundles.join("\n")),
            _ => {
                let message = "spec.validation needs either caCertificateRefs or wellKnownCACertificates: System";
                return Err(RouteProblem::new("Invalid", message));
            }
        };
        let subject_alt_names = validation
            .subject_alt_names
            .into_iter()
            .map(read_subject_alt_name)
            .collect::<Result<_, _>>()?;
        Ok(BackendTls {
            server_name: validation.hostname,
            subject_alt_names,
            ca_bundle,
            ..BackendTls::default()
        })
    }
}

fn read_subject_alt_name(entry: SubjectAltName) -> Result<String, RouteProblem> {
    let (field, name) =
        if entry.r#type == "URI" { ("uri", entry.uri) } else { ("hostname", entry.hostname) };
    name.ok_or_else(|| {
        RouteProblem::new(
            "Invalid",
            format!("spec.validation.subjectAltNames: {field} is required"),
        )
    })
}

/// Reads a policy's CA bundle. A ConfigMap without the CA key gets the same error as a missing ConfigMap, because
/// workers do not receive it.
fn read_ca_bundle(
    cluster: &dyn Cluster,
    reference: &Value,
    namespace: &str,
) -> Result<String, RouteProblem> {
    let Some(key) = ca_config_map(reference, namespace) else {
        return Err(RouteProblem::new(
            "InvalidKind",
            "caCertificateRefs may only refer to ConfigMaps",
        ));
    };
    let bundle = cluster.get(&key).map(|config_map| read_data(&config_map, CA_KEY).to_owned());
    bundle.filter(|pem| is_ca_bundle(pem)).ok_or_else(|| {
        let message =
            format!("ConfigMap {} is missing or has no PEM certificate in {CA_KEY}", key.name);
        RouteProblem::new("InvalidCACertificateRef", message)
    })
}
