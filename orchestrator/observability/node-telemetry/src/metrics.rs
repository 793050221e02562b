//! A machine's Prometheus endpoints, with the metric names of the kubelet, cAdvisor, node-exporter and CoreDNS. Values
//! are read at scrape time.
//!
//! On a voter (control-plane machine), the API server has its own `/metrics`, to which [`voter`] adds node-level data.

#[cfg(test)]
mod tests;
mod volumes;
pub mod voter;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use podium_agent::PodInventory;
use podium_api::machines::MetricsEndpoint;
use podium_dns::Source;
use podium_dns::process::Report;
use podium_exporter::Exporter;
use podium_gateway::control::ControlRequest;
use podium_node_network::gateway;
use podium_tasks::spawn_blocking;
use podium_telemetry::{Exposition, containers, machine, process};
use podium_types::panic_containment::contain;
use tokio::sync::Mutex;

/// The data sources of a machine's metrics endpoints.
pub struct MetricsEndpoints {
    /// Lists the pods and containers on this node. May block.
    pub inventory: Box<dyn Fn() -> PodInventory + Send + Sync>,
    pub dns: tokio::sync::watch::Receiver<Option<Report>>,
    pub exporter: Arc<Exporter>,
    /// Returns the revision up to which the service table is programmed.
    pub programmed: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Serializes scrapes, so that clients cannot occupy all threads.
    pub scrape_lock: Arc<Mutex<()>>,
}

impl MetricsEndpoints {
    /// Returns the body of a metrics endpoint. The gateway is a separate process, which is asked for its output.
    /// Scrapes run one at a time.
    pub async fn text(self: Arc<Self>, endpoint: MetricsEndpoint) -> io::Result<String> {
        let scrape_lock = Arc::clone(&self.scrape_lock).lock_owned().await;
        let gateway_output = match endpoint {
            MetricsEndpoint::Gateway => {
                Some(gateway::process::send_control_request(&ControlRequest::Metrics).await?)
            }
            MetricsEndpoint::GatewayLog => {
                Some(gateway::process::send_control_request(&ControlRequest::Log).await?)
            }
            _ => None,
        };
        let render = move || {
            let _scrape_lock = scrape_lock;
            gateway_output.unwrap_or_else(|| self.render(endpoint))
        };
        // `contain` turns a panic into an error.
        spawn_blocking(|| contain("metrics", render)).await?.map_err(io::Error::other)
    }

    /// Reads the metrics of an endpoint that this process serves itself. Blocks.
    fn render(&self, endpoint: MetricsEndpoint) -> String {
        let mut exposition = Exposition::default();
        match endpoint {
            MetricsEndpoint::Agent => self.write_agent_metrics(&mut exposition),
            MetricsEndpoint::Containers => {
                let PodInventory { root, groups, .. } = (self.inventory)();
                containers::write(&mut exposition, &root, &groups);
            }
            MetricsEndpoint::Machine => {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                machine::write(&mut exposition, Path::new("/proc"), now);
            }
            MetricsEndpoint::Names => {
                if let Some(report) = &*self.dns.borrow() {
                    dns_metrics(&mut exposition, report);
                }
            }
            MetricsEndpoint::Gateway | MetricsEndpoint::GatewayLog => {}
        }
        exposition.into_text()
    }

    /// Writes the node's own metrics, under the kubelet's names where it has them.
    fn write_agent_metrics(&self, exposition: &mut Exposition) {
        let PodInventory { groups: cgroups, pod_starts, volumes, .. } = (self.inventory)();
        // Each pod and each running container has a cgroup. A pod's has no container name.
        let pods = cgroups.iter().filter(|cgroup| cgroup.container.is_empty()).count();
        exposition.gauge("kubelet_node_name", "The node's name. The value is always 1.");
        exposition.count(&[("node", &self.exporter.node)], 1);
        exposition.gauge("kubelet_running_pods", "Number of running pods.").count(&[], pods as u64);
        exposition.gauge("kubelet_running_containers", "Number of running containers.");
        exposition.count(&[("container_state", "running")], (cgroups.len() - pods) as u64);
        exposition.histogram(
            "kubelet_pod_start_duration_seconds",
            "Seconds from the node first seeing a pod until the pod runs.",
        );
        exposition.times(&[], &pod_starts);
        podium_node_storage::pvc_client::write_volume_metrics(exposition, &volumes);
        exposition.gauge(
            "podium_services_revision",
            "The resourceVersion up to which Services are programmed into the kernel.",
        );
        exposition.count(&[], (self.programmed)());
        podium_node_network::network_policy_enforcement::drops::write(exposition);
        exposition.counter(
            "podium_limit_reached_total",
            "Times that a capacity limit refused work or closed a connection.",
        );
        for limit in podium_limits::sizing::ALL {
            exposition.count(&[("limit", limit.name)], limit.times_reached());
        }
        self.exporter.write(exposition);
        podium_api::panics::write_metrics(exposition);
        process::write(exposition);
    }
}

/// Writes the metrics of the node's DNS server, under CoreDNS's names where it has them.
fn dns_metrics(exposition: &mut Exposition, dns: &Report) {
    let answers = &dns.answers;
    let count_from = |wanted: Source| {
        let counts =
            answers.iter().filter(|(source, ..)| *source == wanted).map(|(.., count)| *count);
        counts.fold(0, u64::saturating_add)
    };
    exposition.counter("coredns_dns_requests_total", "DNS queries from this node's pods.");
    exposition.count(
        &[("zone", ".")],
        Source::ALL.into_iter().map(count_from).fold(0, u64::saturating_add),
    );
    exposition
        .counter("coredns_dns_responses_total", "DNS responses, by response code and source.");
    for (source, outcome, count) in answers {
        let plugin = match source {
            Source::Cluster => "kubernetes",
            Source::Cache => "cache",
            Source::Upstream => "forward",
        };
        exposition.count(&[("plugin", plugin), ("rcode", outcome.as_str()), ("zone", ".")], *count);
    }
    exposition.counter(
        "coredns_cache_hits_total",
        "Queries for external names that were answered from the cache.",
    );
    exposition.count(&[], count_from(Source::Cache));
    exposition
        .counter("coredns_cache_misses_total", "Queries for external names that missed the cache.");
    exposition.count(&[], count_from(Source::Upstream));
    let upstreams = dns.upstreams.iter().map(|upstream| (upstream.address.to_string(), upstream));
    let upstreams: Vec<_> = upstreams.collect();
    exposition
        .counter("coredns_forward_requests_total", "Queries forwarded to an upstream DNS server.");
    for (to, upstream) in &upstreams {
        exposition.count(&[("to", to)], upstream.sent);
    }
    exposition.counter(
        "podium_dns_unanswered_total",
        "Forwarded queries that the upstream DNS server did not answer.",
    );
    for (to, upstream) in &upstreams {
        exposition.count(&[("to", to)], upstream.unanswered);
    }
}
