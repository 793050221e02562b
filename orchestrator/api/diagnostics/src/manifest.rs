//! Finds mistakes in a workload's manifest that neither the API server nor the node rejects.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_network_policy::Identity;
use podium_remedy::remedy;
use podium_types::kind::resources::{SECRETS, SERVICES};
use podium_views::{Container, KeySelector, PortRef, Secret};

use crate::namespace::NamespaceView;
use crate::objects::{Service, Workload, decode_template_spec, find_template, into_view};
use crate::trouble::{Finding, Severity, quote};
use crate::{Reason, config, host_names, service};

/// Limits the lookups for one workload.
const ADDRESSES_MAX: usize = 32;

/// Returns the first mistake that cannot be intended.
pub(crate) fn find_mistake(view: &NamespaceView<'_>, workload: &Workload) -> Option<Finding> {
    workload
        .pod_spec()
        .all_containers()
        .find_map(|container| {
            check_variable_order(container).or_else(|| check_byte_units(container))
        })
        .or_else(|| check_unmounted_claims(workload))
        .or_else(|| config::check_sub_paths(view, &decode_template_spec(&workload.json)?))
        .or_else(|| check_service_name(view, workload))
        .or_else(|| host_names::check_dns_policy(view, &decode_template_spec(&workload.json)?))
}

/// Finds a one-line Secret value that ends with a newline, as `echo | base64` makes it, or a binary one. Only
/// administrators may learn this.
pub(crate) fn find_trailing_newline(
    view: &NamespaceView<'_>,
    workload: &Workload,
) -> Option<Finding> {
    if !view.cache.context.has_cluster_access {
        return None;
    }
    let variables = workload.pod_spec().all_containers().flat_map(|container| &container.env);
    let mut references =
        variables.filter_map(|variable| variable.value_from.secret_key_ref.as_ref());
    references.find_map(|reference| check_secret_value(view, reference))
}

/// Reports a Secret value that is binary, or is one line with a trailing newline.
fn check_secret_value(
    view: &NamespaceView<'_>,
    KeySelector { name, key }: &KeySelector,
) -> Option<Finding> {
    let secret = into_view::<Secret>(view.get(SECRETS, name)?);
    let value = STANDARD.decode(secret.data.get(key)?).ok()?;
    let problem = if str::from_utf8(&value).is_err() {
        "is not text, as when plain text is written under `data`"
    } else if value.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')) {
        "ends with a newline"
    } else {
        return None;
    };
    let because = format!("key {} of Secret {} {problem}", quote(key), quote(name));
    let next = "Use stringData, or encode the value with `echo -n`";
    Some(Finding::new(Reason::Misconfigured, because, next).with_severity(Severity::Waiting))
}

/// Finds an address in a container's variables or arguments that names a Service of the namespace, with a port on which
/// it does not answer.
pub(crate) fn find_wrong_address(view: &NamespaceView<'_>, workload: &Workload) -> Option<Finding> {
    let texts = workload.pod_spec().all_containers().flat_map(|container| {
        let values = container.env.iter().map(|variable| &variable.value);
        values.chain(&container.command).chain(&container.args)
    });
    let words = texts.flat_map(|text| {
        text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-.:".contains(letter))
    });
    let addresses = words.filter_map(|word| {
        let (host, port) = word.split_once(':')?;
        Some((host, port.parse::<u16>().ok()?))
    });
    // Small numbers are more often versions, as in `redis:7`.
    let addresses = addresses.filter(|(_, port)| *port >= 80);
    addresses.take(ADDRESSES_MAX).find_map(|(host, port)| check_address(view, host, port))
}

/// Lists the names of the pod volumes that are PVCs.
fn list_claim_volumes(workload: &Workload) -> Vec<&str> {
    let volumes = workload.pod_spec().volumes.iter();
    let claims = volumes.filter(|volume| volume.persistent_volume_claim.is_some());
    claims.map(|volume| volume.name.as_str()).chain(workload.claim_template_names()).collect()
}

/// Reports that `host` is a Service of this namespace, and that connections to `port` do not reach its pods.
fn check_address(view: &NamespaceView<'_>, host: &str, port: u16) -> Option<Finding> {
    let mut labels = host.split('.');
    let name = labels.next()?;
    if labels.next().is_some_and(|namespace| namespace != view.name) {
        return None;
    }
    let service = view.service(name)?;
    let service_port = service.find_port(&PortRef::Number(port));
    let problem = if service.is_headless() {
        let target = match &service_port?.target_port {
            PortRef::Number(target) => *target,
            PortRef::Name(target) => {
                let pod = Identity::from_pod(&service::find_pod(view, name)?.json);
                pod.ports.iter().find(|declared| declared.name == *target)?.port
            }
            PortRef::Unset => port,
        };
        if target == port {
            return None;
        }
        format!("is headless, so it does not map that port to the pods' port {target}")
    } else if service_port.is_none() && !service.is_external_name() {
        let numbers: Vec<String> =
            service.spec.ports.iter().map(|listed| listed.port.to_string()).collect();
        format!("has only port {}", quote(&numbers.join(", ")))
    } else {
        return None;
    };
    let because = format!("it uses the address {name}:{port}, but Service {name} {problem}");
    Some(Finding::new(
        Reason::Misconfigured,
        because,
        "Correct the address, or the Service's ports",
    ))
}

/// The suffix `m` means a thousandth, also of a byte.
fn check_byte_units(container: &Container) -> Option<Finding> {
    ["memory", "ephemeral-storage"].into_iter().find_map(|resource| {
        let limit = container.resources.find_limit(resource)?;
        let millibytes: u64 = limit.strip_suffix('m')?.parse().ok()?;
        let because = format!("its {resource} limit {limit} is in thousandths of a byte");
        let next = remedy!("Write {millibytes}Mi for mebibytes", millibytes);
        (millibytes < 1 << 20).then(|| Finding::new(Reason::Misconfigured, because, next))
    })
}

/// Reports a persistent volume that no container mounts or uses as a block device.
fn check_unmounted_claims(workload: &Workload) -> Option<Finding> {
    // A stack's pod lists the claims of its neighbors, so that all are bound on one node.
    if workload.metadata.label("podium.dev/stack").is_some() {
        return None;
    }
    let mut used = BTreeSet::new();
    for container in workload.pod_spec().all_containers() {
        used.extend(container.volume_mounts.iter().map(|mount| mount.name.as_str()));
        used.extend(container.volume_devices.iter().map(|device| device.name.as_str()));
    }
    let unmounted = list_claim_volumes(workload).into_iter().find(|name| !used.contains(name))?;
    let because = format!(
        "no container mounts its persistent volume {}, so no data is stored there",
        quote(unmounted)
    );
    let next = "Copy the data out of the running pod, then add the volume to volumeMounts";
    Some(Finding::new(Reason::Misconfigured, because, next))
}

/// Reports a variable whose value refers to one that is defined later in `env`.
fn check_variable_order(container: &Container) -> Option<Finding> {
    // These come first, and may define the variable too.
    if !container.env_from.is_empty() {
        return None;
    }
    let mut first_positions = BTreeMap::new();
    for (position, variable) in container.env.iter().enumerate() {
        first_positions.entry(variable.name.as_str()).or_insert(position);
    }
    container.env.iter().enumerate().find_map(|(position, variable)| {
        let later = list_expansions(&variable.value)
            .find(|name| first_positions.get(name).is_some_and(|defined| *defined > position))?;
        let name = quote(&variable.name);
        let because = format!(
            "variable {name} uses $({}) before it is defined, so it is not expanded",
            quote(later)
        );
        Some(Finding::new(Reason::Misconfigured, because, "Reorder the entries of `env`"))
    })
}

/// Lists the names in each `$(NAME)` of a value. `$$` is an escaped dollar sign.
fn list_expansions(value: &str) -> impl Iterator<Item = &str> {
    let after_openings = value.split("$$").flat_map(|part| part.split("$(").skip(1));
    after_openings.filter_map(|rest| rest.split_once(')').map(|(name, _)| name))
}

/// Reports a StatefulSet whose `serviceName` does not exist, although another headless Service selects its pods. A
/// StatefulSet without any headless Service needs no DNS names, and is not reported.
fn check_service_name(view: &NamespaceView<'_>, workload: &Workload) -> Option<Finding> {
    let name = &workload.spec.service_name;
    if name.is_empty() || view.get(SERVICES, name).is_some() || !view.cache.try_charge_search() {
        return None;
    }
    let template = find_template(&workload.json);
    let mut services = view.cache.objects(&SERVICES, Some(view.name)).map(Service::from);
    let headless = services.find(|service| {
        service.is_headless()
            && service.selector().is_none_or(|selector| selector.matches(template))
    })?;
    let because = format!(
        "its serviceName is {}, but its headless Service is {}, so its pods have no DNS names",
        quote(name),
        headless.name()
    );
    Some(Finding::new(
        Reason::Misconfigured,
        because,
        "Create the Service under the name in serviceName, and use that name in its clients",
    ))
}
