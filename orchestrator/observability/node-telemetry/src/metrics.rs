//! This machine's pages for Prometheus, by the names of kubelet, cAdvisor, node-exporter and CoreDNS. All is read when somebody asks.
//!
//! Deliberately elsewhere: `/metrics` of a voter's API, to which [`voter`] adds what only the node knows.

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
use podium_dns::{DnsStats, Source};
use podium_exporter::Exporter;
use podium_gateway::control::ControlRequest;
use podium_node_network::gateway;
use podium_telemetry::{Exposition, containers, machine, process};
use podium_types::panic_containment::contain;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// See the module.
pub struct MetricsEndpoints {
    /// What runs here. May block.
    pub census: Box<dyn Fn() -> PodInventory + Send + Sync>,
    pub dns: Arc<DnsStats>,
    pub shipper: Arc<Exporter>,
    /// Up to which revision the service table is programmed.
    pub programmed: Box<dyn Fn() -> u64 + Send + Sync>,
    /// One page is written at a time: those who ask do not take all threads.
    pub turn: Arc<Mutex<()>>,
}

impl MetricsEndpoints {
    pub async fn text(self: Arc<Self>, which: MetricsEndpoint) -> io::Result<String> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let told = match which {
            MetricsEndpoint::Gateway => gateway::process::ask(&ControlRequest::Metrics).await?,
            MetricsEndpoint::GatewayLog => gateway::process::ask(&ControlRequest::Log).await?,
            _ => String::new(),
        };
        let write = move || {
            let (_turn, mut page) = (turn, Exposition::default());
            match which {
                MetricsEndpoint::Agent => self.agent(&mut page),
                MetricsEndpoint::Containers => {
                    let PodInventory { root, groups, .. } = (self.census)();
                    containers::write(&mut page, &root, &groups);
                }
                MetricsEndpoint::Machine => {
                    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                    machine::write(&mut page, Path::new("/proc"), now);
                }
                MetricsEndpoint::Names => names(&mut page, &self.dns),
                MetricsEndpoint::Gateway | MetricsEndpoint::GatewayLog => return told,
            }
            page.into_text()
        };
        spawn_blocking(|| contain("metrics", write)).await?.map_err(io::Error::other)
    }

    fn agent(&self, page: &mut Exposition) {
        let PodInventory { groups, pod_starts, volumes, .. } = (self.census)();
        let pods = groups.iter().filter(|group| group.container.is_empty()).count();
        page.gauge("kubelet_node_name", "Which node this is.");
        page.count(&[("node", &self.shipper.node)], 1);
        page.gauge("kubelet_running_pods", "Pods in which something runs.").count(&[], pods as u64);
        page.gauge("kubelet_running_containers", "Containers that run.");
        page.count(&[("container_state", "running")], (groups.len() - pods) as u64);
        page.histogram(
            "kubelet_pod_start_duration_seconds",
            "From learning of a pod until it ran.",
        );
        page.times(&[], &pod_starts);
        podium_node_storage::pvc_client::write_figures(page, &volumes);
        page.gauge(
            "podium_services_revision",
            "The kernel serves Services as they were at this resourceVersion, or later.",
        );
        page.count(&[], (self.programmed)());
        podium_node_network::network_policy_enforcement::drops::write(page);
        self.shipper.write(page);
        podium_api::panics::write_metrics(page);
        process::write(page);
    }
}

fn names(page: &mut Exposition, dns: &DnsStats) {
    let answers: Vec<_> = dns.answers().collect();
    let from = |source| answers.iter().filter(|it| it.0 == source).map(|it| it.2).sum::<u64>();
    page.counter("coredns_dns_requests_total", "Questions of this node's pods.");
    page.count(&[("zone", ".")], dns.queries());
    page.counter("coredns_dns_responses_total", "Answers, by what they said and who had them.");
    for (source, outcome, count) in &answers {
        let plugin = match source {
            Source::Cluster => "kubernetes",
            Source::Cache => "cache",
            Source::Upstream => "forward",
        };
        page.count(&[("plugin", plugin), ("rcode", outcome.as_str()), ("zone", ".")], *count);
    }
    page.counter("coredns_cache_hits_total", "Questions for other names that the cache knew.");
    page.count(&[], from(Source::Cache));
    page.counter("coredns_cache_misses_total", "Those that it did not.");
    page.count(&[], from(Source::Upstream));
    let upstreams = dns.upstreams().into_iter().map(|it| (it.address.to_string(), it));
    let upstreams: Vec<_> = upstreams.collect();
    page.counter("coredns_forward_requests_total", "Questions that another name server was sent.");
    for (to, upstream) in &upstreams {
        page.count(&[("to", to)], upstream.asked);
    }
    page.counter("podium_dns_unanswered_total", "Those that it has left unanswered.");
    for (to, upstream) in &upstreams {
        page.count(&[("to", to)], upstream.unanswered);
    }
}
