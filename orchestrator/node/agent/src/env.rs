//! Container environment variables and command line.
//!
//! Later sources override earlier ones: the image, the namespace's Services, `envFrom`, then `env`. `$(NAME)` in `env`
//! values, the command and the arguments expands to the variables defined so far. An unknown name is left unchanged,
//! and `$$` is a literal dollar sign.

mod sources;
mod variables;

use podium_types::config_reference::{ConfigReference, MissingReference};
use podium_types::k8s::api::core::v1::{Container, EnvFromSource, EnvVar, EnvVarSource, Pod};

use crate::downward_api::{self, DownwardApiError, FieldInputs};
use crate::interface::{ObjectReader, ServiceAddress};
use crate::pod::spec;
use sources::Sources;
pub(crate) use variables::{Environment, VariableError};

/// A failure to build a container's environment.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvError {
    #[error(transparent)]
    Variable(#[from] VariableError),
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error(transparent)]
    Missing(#[from] MissingReference),
    #[error("env {variable}: this valueFrom source is not supported")]
    UnsupportedSource { variable: String },
}

/// Builds a container's environment.
///
/// # Errors
/// Fails if a non-optional reference is missing, or the result is too large.
pub(crate) fn environment(
    pod: &Pod,
    container: &Container,
    image: &[String],
    objects: &dyn ObjectReader,
    facts: &FieldInputs,
) -> Result<Environment, EnvError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut environment = Environment::default();
    // As in containerd, an entry without `=` sets nothing.
    let entries = image.iter().filter_map(|entry| entry.split_once('='));
    for (name, value) in entries.filter(|(name, _)| !name.is_empty()) {
        environment.set(name, value.to_owned())?;
    }
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links) != Some(false);
    for service in objects.services(namespace) {
        if links || service.name == "kubernetes" {
            set_service(&mut environment, &service)?;
        }
    }
    let mut sources = Sources::new(objects, namespace);
    for source in container.env_from.iter().flatten() {
        set_env_from(&mut environment, source, &mut sources)?;
    }
    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (_, Some(source)) => {
                resolve_value_from(pod, container, variable, source, &mut sources, facts)?
            }
            (Some(value), None) => Some(environment.expand(value)?),
            (None, None) => Some(String::new()),
        };
        if let Some(value) = value {
            environment.set(&variable.name, value)?;
        }
    }
    Ok(environment)
}

/// Builds a container's command line. The spec's `command` and `args` override those of the image.
pub(crate) fn command_line(
    container: &Container,
    entrypoint: &[String],
    cmd: &[String],
    environment: &Environment,
) -> Result<Vec<String>, VariableError> {
    let expand = |list: &[String]| {
        list.iter().map(|text| environment.expand(text)).collect::<Result<Vec<_>, _>>()
    };
    let command = container.command.as_deref().unwrap_or_default();
    let args = container.args.as_deref().unwrap_or_default();
    // `ENTRYPOINT [""]` clears the entrypoint of a base image.
    let entrypoint = if entrypoint == [""] { &[] } else { entrypoint };
    Ok(match (command.is_empty(), args.is_empty()) {
        (true, true) => [entrypoint, cmd].concat(),
        (true, false) => [entrypoint.to_vec(), expand(args)?].concat(),
        (false, _) => [expand(command)?, expand(args)?].concat(),
    })
}

fn set_env_from(
    environment: &mut Environment,
    source: &EnvFromSource,
    sources: &mut Sources<'_>,
) -> Result<(), EnvError> {
    let prefix = source.prefix.as_deref().unwrap_or_default();
    for reference in ConfigReference::from_import(source) {
        for entry in sources.resolve(reference)? {
            let value = String::from_utf8_lossy(entry.content).into_owned();
            environment.set(&format!("{prefix}{}", entry.name), value)?;
        }
    }
    Ok(())
}

/// Resolves `valueFrom`. Returns `None` if the source is optional and missing.
fn resolve_value_from(
    pod: &Pod,
    container: &Container,
    variable: &EnvVar,
    source: &EnvVarSource,
    sources: &mut Sources<'_>,
    facts: &FieldInputs,
) -> Result<Option<String>, EnvError> {
    if let Some(selector) = &source.field_ref {
        return Ok(Some(downward_api::field(pod, selector, facts)?));
    }
    if let Some(selector) = &source.resource_field_ref {
        let target_name = selector.container_name.as_deref().filter(|name| !name.is_empty());
        let target = match target_name {
            Some(name) => spec::containers(pod)
                .find(|container| container.name == name)
                .ok_or_else(|| DownwardApiError::ContainerNotFound(name.to_owned()))?,
            None => container,
        };
        return Ok(Some(downward_api::resource(pod, target, selector, facts)?));
    }
    if let Some(reference) = ConfigReference::from_variable(source) {
        let entries = sources.resolve(reference)?;
        return Ok(entries
            .first()
            .map(|entry| String::from_utf8_lossy(entry.content).into_owned()));
    }
    Err(EnvError::UnsupportedSource { variable: variable.name.clone() })
}

/// Sets the legacy service link variables, which predate cluster DNS.
fn set_service(
    environment: &mut Environment,
    service: &ServiceAddress,
) -> Result<(), VariableError> {
    let upper = |name: &str| name.to_uppercase().replace('-', "_");
    let (name, host) = (upper(&service.name), &service.cluster_ip);
    let Some((_, first_protocol, first_port)) = service.ports.first() else { return Ok(()) };
    environment.set(&format!("{name}_SERVICE_HOST"), host.clone())?;
    environment.set(&format!("{name}_SERVICE_PORT"), first_port.to_string())?;
    for (port_name, _, port) in service.ports.iter().filter(|(port_name, ..)| !port_name.is_empty())
    {
        environment.set(&format!("{name}_SERVICE_PORT_{}", upper(port_name)), port.to_string())?;
    }
    let url = |protocol: &str, port: u16| format!("{}://{host}:{port}", protocol.to_lowercase());
    environment.set(&format!("{name}_PORT"), url(first_protocol, *first_port))?;
    for (_, protocol, port) in &service.ports {
        let prefix = format!("{name}_PORT_{port}_{}", protocol.to_uppercase());
        environment.set(&prefix, url(protocol, *port))?;
        environment.set(&format!("{prefix}_PROTO"), protocol.to_lowercase())?;
        environment.set(&format!("{prefix}_PORT"), port.to_string())?;
        environment.set(&format!("{prefix}_ADDR"), host.clone())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Environment, command_line, environment};
    use crate::downward_api::FieldInputs;
    use crate::interface::{ObjectReader, ServiceAddress};
    use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
    use podium_types::k8s::api::core::v1::{ConfigMap, Pod, Secret};
    use serde_json::{Value, json};
    use std::sync::Arc;

    struct FakeObjects;

    impl ObjectReader for FakeObjects {
        fn config_map(&self, namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
            let map = json!({"metadata": {"name": "conf"}, "data": {"mode": "fast", "level": "3"}});
            (namespace == "ns" && name == "conf")
                .then(|| Arc::new(serde_json::from_value(map).expect("a ConfigMap")))
        }

        fn secret(&self, namespace: &str, name: &str) -> Option<Arc<Secret>> {
            let secret = json!({"metadata": {"name": "key"}, "data": {"password": "aHVudGVyMg=="}});
            (namespace == "ns" && name == "key")
                .then(|| Arc::new(serde_json::from_value(secret).expect("a Secret")))
        }

        fn trust_bundles(&self, _prefix: &str) -> Vec<ClusterTrustBundle> {
            Vec::new()
        }

        fn services(&self, _namespace: &str) -> Vec<ServiceAddress> {
            vec![ServiceAddress {
                name: "redis-master".to_owned(),
                cluster_ip: "10.96.0.7".to_owned(),
                ports: vec![("db".to_owned(), "TCP".to_owned(), 6379)],
            }]
        }
    }

    fn resolve(container: Value, image: &[&str]) -> Result<Environment, String> {
        let pod: Pod = serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": {"containers": [container]}}),
        )
        .expect("a pod");
        let image: Vec<_> = image.iter().map(|&text| text.to_owned()).collect();
        let container = pod.spec.as_ref().expect("a spec").containers.first().expect("a container");
        environment(&pod, container, &image, &FakeObjects, &FieldInputs::default())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn later_env_sources_override_earlier_ones_and_references_resolve_in_order() {
        let container = json!({
            "name": "c",
            "envFrom": [{"configMapRef": {"name": "conf"}, "prefix": "C_"}, {"secretRef": {"name": "key"}}],
            "env": [
                {"name": "PATH", "value": "/app:$(PATH)"},
                {"name": "C_level", "value": "9"},
                {"name": "MODE", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "mode"}}},
                {"name": "URL", "value": "redis://$(REDIS_MASTER_SERVICE_HOST)/$(MODE)?p=$(password)&x=$(NONE)&y=$$(MODE)"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}
            ]
        });
        let resolved = resolve(container, &["PATH=/bin", "A=b=c"]).expect("an environment");
        for (name, expected) in [
            ("PATH", "/app:/bin"),
            ("A", "b=c"),
            ("C_mode", "fast"),
            ("C_level", "9"),
            ("password", "hunter2"),
            ("URL", "redis://10.96.0.7/fast?p=hunter2&x=$(NONE)&y=$(MODE)"),
            ("NAME", "p"),
            ("REDIS_MASTER_PORT_6379_TCP", "tcp://10.96.0.7:6379"),
            ("REDIS_MASTER_SERVICE_PORT_DB", "6379"),
        ] {
            assert_eq!(resolved.get(name), Some(expected), "{name}");
        }
    }

    #[test]
    fn missing_env_references_fail_unless_optional() {
        let with = |env: Value| resolve(json!({"name": "c", "env": [env]}), &[]);
        let from = |source: Value| with(json!({"name": "X", "valueFrom": source}));
        assert_eq!(
            from(json!({"configMapKeyRef": {"name": "none", "key": "k"}})),
            Err("configmap \"none\" not found".to_owned())
        );
        assert_eq!(
            from(json!({"configMapKeyRef": {"name": "conf", "key": "k"}})),
            Err("couldn't find key k in ConfigMap ns/conf".to_owned())
        );
        assert_eq!(
            from(json!({"secretKeyRef": {"name": "none", "key": "k"}})),
            Err("secret \"none\" not found".to_owned())
        );
        let absent = from(json!({"secretKeyRef": {"name": "none", "key": "k", "optional": true}}))
            .expect("optional");
        assert_eq!(absent.get("X"), None);
    }

    #[test]
    fn command_overrides_entrypoint_and_args_override_cmd() {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let line = |container: Value| {
            let container = serde_json::from_value(container).expect("a container");
            let mut environment = Environment::default();
            environment.set("V", "v".to_owned()).unwrap();
            command_line(&container, &words("entry -e"), &words("cmd $(V)"), &environment)
                .unwrap()
                .join(" ")
        };
        assert_eq!(line(json!({"name": "c"})), "entry -e cmd $(V)");
        assert_eq!(line(json!({"name": "c", "args": ["$(V)", "$$(V)"]})), "entry -e v $(V)");
        assert_eq!(line(json!({"name": "c", "command": ["run"]})), "run");
        assert_eq!(line(json!({"name": "c", "command": ["run"], "args": ["x"]})), "run x");
    }

    #[test]
    fn entrypoint_of_one_empty_string_is_ignored() {
        for (args, expected) in [(json!([]), "cmd"), (json!(["arg"]), "arg")] {
            let container =
                serde_json::from_value(json!({"name": "c", "args": args})).expect("a container");
            let line = command_line(
                &container,
                &[String::new()],
                &["cmd".to_owned()],
                &Environment::default(),
            )
            .unwrap();
            assert_eq!(line, [expected]);
        }
    }

    #[test]
    fn malformed_image_variables_are_skipped() {
        let resolved = resolve(json!({"name": "c"}), &["", "=x", "PATH", "A=1", "A="])
            .expect("an environment");
        assert_eq!(["", "PATH", "A"].map(|name| resolved.get(name)), [None, None, Some("")]);
    }
}
