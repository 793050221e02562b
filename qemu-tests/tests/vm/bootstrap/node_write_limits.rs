//! Test that a compromised worker cannot disrupt other machines by flooding the API with permitted writes.
//!
//! `orchestrator/api/server/src/admission/node_limits.rs` defines and tests each limit.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::https::HttpsClient;
use podium_qemu_tests::scenario::Rig;
use serde_json::{Value, json};

use super::ALL;
use super::node_authorization::{WORKER, credential};

/// Writers per voter and kind of write: six of the eight connections that a node may open.
const WRITERS: usize = 2;
/// Request timeout.
const LIMIT: Duration = Duration::from_secs(30);
/// Reconnect interval.
const PAUSE: Duration = Duration::from_millis(100);

/// Response counts by HTTP status.
type ResponseCounts = BTreeMap<u16, usize>;

/// A repeated write of nearly the maximum size, with different content each time.
#[derive(Clone)]
struct LargeRequest {
    method: &'static str,
    path: String,
    object: Value,
    /// JSON pointer to the padded field.
    grows_at: &'static str,
    bytes: usize,
}

impl LargeRequest {
    fn write_until(&self, server: &HttpsClient, until: Instant) -> ResponseCounts {
        let (mut answers, mut object) = (ResponseCounts::new(), self.object.clone());
        let mut written: usize = 0;
        while Instant::now() < until {
            let Ok(mut session) = server.session_within(LIMIT) else {
                std::thread::sleep(PAUSE);
                continue;
            };
            while Instant::now() < until {
                if let Some(text) = object.pointer_mut(self.grows_at) {
                    *text = format!("{written:0>width$}", width = self.bytes).into();
                }
                let Ok(answer) = session.request(self.method, &self.path, &object) else { break };
                *answers.entry(answer.status).or_default() += 1;
                written += 1;
            }
        }
        answers
    }
}

/// Fetches an object and removes its resourceVersion, for unconditional updates.
fn present(rig: &mut Rig, path: &str) -> anyhow::Result<Value> {
    let mut object = rig.cluster.api()?.get(path)?.json()?;
    object["metadata"].as_object_mut().context("no metadata")?.remove("resourceVersion");
    Ok(object)
}

fn all_it_may_write(rig: &mut Rig) -> anyhow::Result<[LargeRequest; 3]> {
    let event = json!({
        "metadata": {"generateName": "flood-"}, "message": "", "reason": "Flood", "type": "Normal",
        "involvedObject": {"kind": "Node", "name": WORKER},
    });
    let node = format!("/api/v1/nodes/{WORKER}");
    let mut annotated = present(rig, &node)?;
    annotated["metadata"]["annotations"]["flood"] = "".into();
    let pod = format!("/api/v1/namespaces/default/pods/on-{WORKER}");
    let mut told = present(rig, &pod)?;
    told["status"]["message"] = "".into();
    Ok([
        LargeRequest {
            method: "POST",
            path: "/api/v1/namespaces/default/events".to_owned(),
            object: event,
            grows_at: "/message",
            bytes: 7 * 1024,
        },
        LargeRequest {
            method: "PUT",
            path: node,
            object: annotated,
            grows_at: "/metadata/annotations/flood",
            bytes: 48 * 1024,
        },
        LargeRequest {
            method: "PUT",
            path: format!("{pod}/status"),
            object: told,
            grows_at: "/status/message",
            bytes: 60 * 1024,
        },
    ])
}

pub(crate) fn a_worker_that_writes_all_it_may_harms_nobody(rig: &mut Rig) -> anyhow::Result<()> {
    let (key, authority) = (credential(rig, "node.pem")?, credential(rig, "authority.pem")?);
    let all = all_it_may_write(rig)?;
    let writers = rig.stays_available_under(|rig, until| {
        let mut writers = Vec::new();
        for machine in ALL {
            let address = rig.cluster.api_address(machine);
            let server = HttpsClient::with_client(address, "127.0.0.1", &authority, &key, &key)?;
            for large in all.iter().flat_map(|large| std::iter::repeat_n(large, WRITERS)) {
                let (large, server) = (large.clone(), server.clone());
                writers.push(std::thread::spawn(move || {
                    let answers = large.write_until(&server, until);
                    (format!("{} {}", large.method, large.path), answers)
                }));
            }
        }
        Ok(writers)
    })?;
    let mut written: BTreeMap<String, ResponseCounts> = BTreeMap::new();
    for writer in writers {
        let (what, answers) = writer.join().ok().context("a writer has panicked")?;
        let all = written.entry(what).or_default();
        answers.into_iter().for_each(|(status, count)| *all.entry(status).or_default() += count);
    }
    println!("{written:?}");
    for (what, answers) in &written {
        // Each write succeeds, is throttled, or conflicts with another writer.
        let is_expected = |status: &u16| [200, 201, 409, 429].contains(status);
        let is_taken = answers.contains_key(&200) || answers.contains_key(&201);
        ensure!(is_taken && answers.keys().all(is_expected), "{what}: {answers:?}");
    }
    Ok(())
}
