//! Checks that no request blocks a worker thread for long. It compares CPU times, so the host's speed and load do not matter.

use std::sync::Mutex;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Builder;

use super::*;

fn read_clock(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap()
}

/// Records the most CPU time that the runtime's only worker has spent without running this task.
async fn record_longest_block(longest: Arc<Mutex<Duration>>) {
    loop {
        let (thread, before) = (std::thread::current().id(), read_clock(ClockId::ThreadCPUTime));
        tokio::time::sleep(Duration::from_millis(1)).await;
        if std::thread::current().id() == thread {
            let mut longest = longest.lock().unwrap();
            *longest = (*longest).max(read_clock(ClockId::ThreadCPUTime).saturating_sub(before));
        }
    }
}

fn make_large_crd() -> Value {
    let group = |each: Value| json!({"type": "object", "properties": (0..50).map(|n| (format!("f{n}"), each.clone())).collect::<Value>()});
    let schema = group(group(json!({"type": "string", "description": "A field. ".repeat(12)})));
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "bigs.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": {"plural": "bigs", "kind": "Big"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
}

#[test]
fn expensive_requests_leave_the_worker_free() {
    let workers = Builder::new_multi_thread()
        .worker_threads(1)
        .event_interval(1)
        .enable_all()
        .build()
        .unwrap();
    let client = Builder::new_current_thread().enable_all().build().unwrap();
    let server = workers.block_on(server());
    client.block_on(server.get(CONFIG_MAPS, &[]));
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    workers.spawn(record_longest_block(Arc::clone(&longest)));
    for (method, path, body) in [
        (
            "POST",
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            make_large_crd().to_string(),
        ),
        ("GET", "/openapi/v3", String::new()),
        ("GET", "/openapi/v2", String::new()),
    ] {
        let before = read_clock(ClockId::ProcessCPUTime);
        let (code, _, text) = client.block_on(server.call(method, path, &[], &body));
        assert!(code < 300, "{text}");
        // A second request lets the recording task run.
        client.block_on(server.get("/livez", &[]));
        let total = read_clock(ClockId::ProcessCPUTime).saturating_sub(before);
        let blocked = std::mem::take(&mut *longest.lock().unwrap());
        println!("{path} blocked the worker for {blocked:?} of {total:?}");
        assert!(blocked < total / 3);
    }
    workers.block_on(server.stop());
}
