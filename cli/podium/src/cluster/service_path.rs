//! `podium network trace`: traces connectivity from a pod to a Service. It fetches the objects and prints the steps
//! that [`podium_diagnostics::service_path`] computes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_diagnostics::service_path::{Outcome, PathInputs, Step, walk};
use podium_types::backends::SERVICE_LABEL;
use podium_types::kind::resources;
use podium_types::kinds;
use podium_types::namespace::SYSTEM;
use podium_types::selector::LabelSelector;
use serde_json::json;

use super::objects::{NODES, Pod, Service, Workload};
use crate::connect::api::{decode, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::output;

/// The API Service has the first address of the Service CIDR, and cluster DNS the tenth.
const DNS_ADDRESS_OFFSET: u32 = 9;

/// Options of `podium network trace`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Client pod, or a workload such as `deploy/web`.
    pod: String,
    /// Service as the pod would address it: `web`, `web.shop` or `web.shop:80`. Without a port, all ports are checked.
    service: String,
    /// Namespace of the pod. Defaults to the context's.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// A Service and an optional port.
#[derive(Debug, PartialEq, Eq)]
struct Target<'a> {
    name: &'a str,
    namespace: &'a str,
    port: Option<&'a str>,
}

/// Prints the trace. The exit code shows whether connections would fail.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let namespace = options.namespace.as_deref().unwrap_or(api.namespace());
    let pod = without_kind(&options.pod, &["po", "pod", "pods"]);
    let target = if pod.is_empty() { None } else { parse_target(&options.service, namespace) };
    let target = target.ok_or_else(|| {
        ExitReason::Usage.because("expected a pod, and a Service as NAME[.NAMESPACE][:PORT]")
    })?;
    let pod = find_pod(&api, namespace, pod)?;
    let steps = walk(&read_inputs(&api, namespace, &pod, &target)?);
    let failed_step = steps.iter().find(|step| step.is_failing());
    output::print_result(
        &json!({"steps": steps, "endsAt": failed_step.map(|step| step.stage)}),
        format_steps(&steps),
    )?;
    if failed_step.is_some() { Err(ExitReason::Trouble.because("")) } else { Ok(()) }
}

/// Returns the named pod, or a pod of the named workload, preferably a ready one.
fn find_pod(api: &Api, namespace: &str, argument: &str) -> anyhow::Result<String> {
    let Some((kind, name)) = argument.split_once('/') else { return Ok(argument.to_owned()) };
    let workloads = [
        resources::DAEMON_SETS,
        resources::DEPLOYMENTS,
        resources::JOBS,
        resources::REPLICA_SETS,
        resources::STATEFUL_SETS,
    ];
    let resource = workloads.iter().find(|resource| {
        kinds::stored(resource).is_some_and(|resource| resource.definition.names.matches(kind))
    });
    let resource = resource.ok_or_else(|| {
        ExitReason::Usage.because(format!("{argument} is neither a pod nor a workload"))
    })?;
    let namespace = escaped(namespace);
    let workload: Workload = api.read_as(&format!(
        "/apis/{}/v1/namespaces/{namespace}/{}/{}",
        resource.group,
        resource.resource,
        escaped(name)
    ))?;
    let selector = LabelSelector::from_object(&workload.spec.selector)?.to_string();
    let pods: Vec<Pod> = api.items_as(&format!(
        "/api/v1/namespaces/{namespace}/pods?labelSelector={}",
        escaped(&selector)
    ))?;
    let pod = pods
        .into_iter()
        .max_by_key(Pod::is_ready)
        .ok_or_else(|| ExitReason::NotFound.because(format!("{argument} has no pods")))?;
    Ok(pod.metadata.name)
}

fn without_kind<'a>(word: &'a str, kinds: &[&str]) -> &'a str {
    word.split_once('/').filter(|(kind, _)| kinds.contains(kind)).map_or(word, |(_, name)| name)
}

/// Parses `[svc/]NAME[.NAMESPACE[.svc[.cluster.local]]][:PORT]`.
fn parse_target<'a>(argument: &'a str, default_namespace: &'a str) -> Option<Target<'a>> {
    let argument = without_kind(argument, &["svc", "service", "services"]);
    let (host, port) =
        argument.split_once(':').map_or((argument, None), |(host, port)| (host, Some(port)));
    let (name, namespace) = match host.trim_end_matches('.').split('.').collect::<Vec<_>>()[..] {
        [name] => (name, default_namespace),
        [name, namespace]
        | [name, namespace, "svc"]
        | [name, namespace, "svc", "cluster", "local"] => (name, namespace),
        _ => return None,
    };
    (!name.is_empty() && !namespace.is_empty() && port != Some("")).then_some(Target {
        name,
        namespace,
        port,
    })
}

/// Fetches the objects that the trace needs. Those beyond the pod and the Service are left out if the user may not read
/// them.
fn read_inputs(
    api: &Api,
    pod_namespace: &str,
    pod: &str,
    target: &Target<'_>,
) -> anyhow::Result<PathInputs> {
    let in_namespace = |group: &str, namespace: &str, rest: &str| {
        format!("{group}/namespaces/{}{rest}", escaped(namespace))
    };
    let slices_query = format!(
        "/endpointslices?labelSelector={}",
        escaped(&format!("{SERVICE_LABEL}={}", target.name))
    );
    let mut inputs = PathInputs {
        pod: api.read(&in_namespace(
            "/api/v1",
            pod_namespace,
            &format!("/pods/{}", escaped(pod)),
        ))?,
        service: api.read(&in_namespace(
            "/api/v1",
            target.namespace,
            &format!("/services/{}", escaped(target.name)),
        ))?,
        port: target.port.map(str::to_owned),
        slices: api.items(&in_namespace(
            "/apis/discovery.k8s.io/v1",
            target.namespace,
            &slices_query,
        ))?,
        pods: api.items(&in_namespace("/api/v1", target.namespace, "/pods"))?,
        nodes: if_allowed(api.items(NODES))?,
        ..PathInputs::default()
    };
    let node_name = decode::<Pod>(&inputs.pod)?.spec.node_name;
    let on_node = escaped(&format!("spec.nodeName={node_name}"));
    let pods_on_node = api.items(&in_namespace(
        "/api/v1",
        pod_namespace,
        &format!("/pods?fieldSelector={on_node}"),
    ));
    inputs.neighbours = if_allowed(pods_on_node)?.unwrap_or_default();
    for namespace in BTreeSet::from([pod_namespace, target.namespace, SYSTEM]) {
        inputs.namespaces.extend(if_allowed(api.read(&in_namespace("/api/v1", namespace, "")))?);
    }
    let policies = BTreeSet::from([pod_namespace, target.namespace]).into_iter();
    let policies = policies.map(|namespace| {
        api.items(&in_namespace("/apis/networking.k8s.io/v1", namespace, "/networkpolicies"))
    });
    inputs.policies =
        if_allowed(policies.collect::<anyhow::Result<Vec<_>>>())?.map(|lists| lists.concat());
    // The address of cluster DNS is at a fixed offset from that of the `kubernetes` Service.
    let api_service =
        if_allowed(api.read_as::<Service>("/api/v1/namespaces/default/services/kubernetes"))?;
    let api_address =
        api_service.and_then(|service| service.spec.cluster_ip.parse::<Ipv4Addr>().ok());
    inputs.names = api_address.map(|api_address| {
        IpAddr::V4(Ipv4Addr::from_bits(api_address.to_bits().wrapping_add(DNS_ADDRESS_OFFSET)))
    });
    Ok(inputs)
}

fn if_allowed<T>(read: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match read {
        Err(error) if ExitReason::of(&error) == ExitReason::Denied => Ok(None),
        read => read.map(Some),
    }
}

/// Formats one line for each step of the trace, with advice below each step that fails.
fn format_steps(steps: &[Step]) -> String {
    let mut lines = Vec::new();
    for step in steps {
        let mark = match step.outcome {
            Outcome::Passes => "ok",
            Outcome::Unknown => "?",
            Outcome::Partly => "SOME",
            Outcome::Ends => "ENDS",
        };
        lines.push(format!("{mark:<4}  {:<9}  {}", format!("{:?}", step.stage), step.said));
        if step.is_failing() {
            lines.push(format!("{:17}Next: {}", "", step.next));
        }
    }
    if steps.iter().all(|step| step.outcome == Outcome::Passes) {
        lines.push(
            "Nothing blocks this path. Whether the target process is listening was not tested."
                .to_owned(),
        );
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_argument_accepts_dns_and_kubectl_forms() {
        let web = |namespace, port| Some(Target { name: "web", namespace, port });
        assert_eq!(parse_target("svc/web", "home"), web("home", None));
        assert_eq!(parse_target("web.shop:http", "home"), web("shop", Some("http")));
        assert_eq!(parse_target("web.shop.svc.cluster.local.:80", "home"), web("shop", Some("80")));
        for wrong in ["", "web:", ".shop", "www.example.com"] {
            assert_eq!(parse_target(wrong, "home"), None, "{wrong:?}");
        }
    }
}
