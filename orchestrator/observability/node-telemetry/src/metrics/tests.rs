use std::collections::BTreeSet;
use std::time::Duration;

use podium_api::Pipeline;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::http::Server;
use podium_api::pipeline::Config;
use podium_api::streams::NoPodStreams;
use podium_controllers::driver::Backlog;
use podium_exporter::{LogDirs, StatsByReceiver};
use podium_leader::SchedulingAttempts;
use podium_store::{
    EphemeralStore, HistoryLimits, Operation, StoreHandle, Transaction, TransactionId,
};
use serde_json::{Value, json};

use super::voter::VoterMetrics;
use super::*;
use crate::export::ClusterView;

const DASHBOARD: &str = include_str!("../../../../../examples/monitoring/dashboard.json");

fn store() -> Arc<dyn StoreHandle> {
    Arc::new(EphemeralStore::new(HistoryLimits::default()))
}

async fn of_voter(store: &Arc<dyn StoreHandle>, metrics: Arc<VoterMetrics>) -> String {
    let (clock, ids) = (Arc::new(SystemClock::default()), Arc::new(SystemIds));
    let pipeline = Pipeline::new(Arc::clone(store), clock, ids, Config::default());
    let server = Server::new(pipeline, Arc::new(NoPodStreams));
    server.set_telemetry(metrics, Arc::default());
    server.own_metrics().await.expect("its metrics").collect()
}

/// Returns the output of every endpoint, with its job name from `examples/monitoring/prometheus.yaml`.
async fn scrape_all() -> Vec<(&'static str, String)> {
    let store = store();
    let (pods, deleted_pods, recorder, bookmarks) = Default::default();
    let exporter = Arc::new(Exporter {
        node: "n1".to_owned(),
        dirs: LogDirs { pods, deleted_pods, recorder, bookmarks },
        extra_cas: String::new(),
        cluster: Arc::new(ClusterView(Arc::clone(&store))),
        spans: Arc::default(),
        stats: StatsByReceiver::default(),
    });
    let census = Box::new(PodInventory::default);
    let pages = Arc::new(MetricsEndpoints {
        inventory: census,
        dns: tokio::sync::watch::channel(Some(podium_dns::process::Report {
            answers: podium_dns::DnsStats::default().answers().collect(),
            ..Default::default()
        }))
        .1,
        exporter,
        programmed: Box::new(|| 1),
        scrape_lock: Arc::default(),
    });
    let mut all = vec![("apiserver", of_voter(&store, VoterMetrics::start(store.clone())).await)];
    for (job, page) in [
        ("kubelet", MetricsEndpoint::Agent),
        ("kubelet", MetricsEndpoint::Containers),
        ("node-exporter", MetricsEndpoint::Machine),
        ("coredns", MetricsEndpoint::Names),
    ] {
        all.push((job, Arc::clone(&pages).text(page).await.expect("a page")));
    }
    all
}

#[tokio::test]
async fn every_dashboard_metric_is_served_under_its_job() {
    let mut served = BTreeSet::new();
    for (job, text) in scrape_all().await {
        for (name, kind) in
            text.lines().filter_map(|it| it.strip_prefix("# TYPE ")?.split_once(' '))
        {
            let endings: &[&str] =
                if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
            for ending in endings {
                assert!(served.insert(format!("{name}{ending}{{job=\"{job}\"")), "{name} twice");
            }
        }
    }
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    assert!(queries.len() > 20, "{queries:?}");
    for query in queries {
        let selectors: Vec<&str> =
            query.split(['(', ' ', ',', '}']).filter(|it| it.contains('{')).collect();
        assert!(!selectors.is_empty(), "{query} names no job");
        assert!(selectors.iter().all(|it| served.contains(*it)), "not all is served of {query}");
    }
}

#[tokio::test]
async fn leader_reports_pending_pods_and_scheduling_attempts() {
    let store = store();
    let put = |name: usize| {
        let key = podium_types::ObjectKey::new(
            podium_types::kind::resources::PODS,
            "a",
            name.to_string(),
        );
        Operation::Put { key: key.storage_key().into(), value: json!({}).to_string().into() }
    };
    let operations = (0..5).map(put).collect();
    let all = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
    store.transact(all).await.expect("committed");
    let (metrics, time) = (VoterMetrics::start(store.clone()), Duration::from_secs(1));
    metrics.backlog(Backlog { keys: 7, pods: [1, 0, 2], oldest_wait: time * 9, dropped_events: 0 });
    metrics.scheduled(SchedulingAttempts { scheduled: 3, unschedulable: 2, failed: 0, time });
    let text = of_voter(&store, metrics).await;
    for line in [
        "podium_controllers_behind_seconds 9",
        "scheduler_pending_pods{queue=\"active\"} 1",
        "scheduler_pending_pods{queue=\"gated\"} 0",
        "scheduler_pending_pods{queue=\"unschedulable\"} 2",
        "scheduler_schedule_attempts_total{result=\"unschedulable\"} 2",
        "scheduler_scheduling_attempt_duration_seconds_sum{result=\"scheduled\"} 3",
        "apiserver_storage_objects{resource=\"pods\"} 5",
        "etcd_server_leader_changes_seen_total 1",
    ] {
        assert!(text.lines().any(|it| it == line), "{line}:\n{text}");
    }
}
