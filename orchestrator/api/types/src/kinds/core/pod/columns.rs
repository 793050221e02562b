//! The table row for `kubectl get pods`. The STATUS column shows the first reason that keeps the pod from running, if
//! there is one.

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{self, bool_at, i64_at, list_at, str_at};
use crate::table::{NONE, age_cell, condition, name, or_none, since, text};
use crate::time;

pub(super) fn cells(pod: &Value, now: Timestamp) -> Vec<Value> {
    let summary = Summary::from_pod(pod);
    let restarts = match (summary.restarts, summary.last_restart) {
        (restarts @ 1.., Some(last)) => format!("{restarts} ({} ago)", since(Some(last), now)),
        (restarts, _) => restarts.to_string(),
    };
    vec![
        name(pod),
        Value::from(format!("{}/{}", summary.ready, summary.total)),
        Value::from(summary.status),
        Value::from(restarts),
        age_cell(pod, now),
        Value::from(or_none(address(pod))),
        text(pod, &["spec", "nodeName"], NONE),
        text(pod, &["status", "nominatedNodeName"], NONE),
        Value::from(format_readiness_gates(pod)),
    ]
}

#[derive(Default)]
struct Summary {
    ready: usize,
    total: usize,
    restarts: i64,
    last_restart: Option<Timestamp>,
    status: String,
}

impl Summary {
    /// Computes the READY, STATUS and RESTARTS cells as Kubernetes does. Later rules override the status of earlier
    /// ones.
    fn from_pod(pod: &Value) -> Self {
        let status = str_at(pod, &["status", "reason"]).filter(|reason| !reason.is_empty());
        let phase = str_at(pod, &["status", "phase"]).unwrap_or_default();
        let mut summary = Self {
            total: list_at(pod, &["spec", "containers"]).len(),
            status: status.unwrap_or(phase).to_owned(),
            ..Self::default()
        };
        if is_scheduling_gated(pod) {
            "SchedulingGated".clone_into(&mut summary.status);
        }
        let initializing = summary.add_init_containers(pod);
        if !initializing || condition(pod, "Initialized") == Some(true) {
            summary.add_containers(pod);
        }
        if object::deletion_timestamp(pod).is_some() {
            if status == Some("NodeLost") {
                "Unknown".clone_into(&mut summary.status);
            } else if !matches!(phase, "Succeeded" | "Failed") {
                "Terminating".clone_into(&mut summary.status);
            }
        }
        summary
    }

    /// Adds the init containers to the summary. Returns whether initialization is still in progress.
    fn add_init_containers(&mut self, pod: &Value) -> bool {
        let containers = list_at(pod, &["spec", "initContainers"]);
        let is_sidecar_name = |name: Option<&str>| {
            let container =
                containers.iter().find(|container| str_at(container, &["name"]) == name);
            container
                .is_some_and(|container| str_at(container, &["restartPolicy"]) == Some("Always"))
        };
        self.total += containers
            .iter()
            .filter(|container| is_sidecar_name(str_at(container, &["name"])))
            .count();
        let mut sidecar_restarts = 0_i64;
        let mut initializing = false;
        for (index, status) in list_at(pod, &["status", "initContainerStatuses"]).iter().enumerate()
        {
            let is_sidecar = is_sidecar_name(str_at(status, &["name"]));
            self.count_restarts(status);
            if is_sidecar {
                sidecar_restarts = sidecar_restarts
                    .saturating_add(i64_at(status, &["restartCount"]).unwrap_or_default());
            }
            let terminated = status.get("state").and_then(|state| state.get("terminated"));
            if terminated.is_some_and(|termination| i64_at(termination, &["exitCode"]) == Some(0)) {
                continue;
            }
            if is_sidecar && bool_at(status, &["started"]) {
                self.ready += usize::from(bool_at(status, &["ready"]));
                continue;
            }
            let waiting = str_at(status, &["state", "waiting", "reason"]).unwrap_or_default();
            self.status = match terminated {
                Some(termination) => format!("Init:{}", termination_reason(termination)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => {
                    format!("Init:{waiting}")
                }
                None => format!("Init:{index}/{}", containers.len()),
            };
            initializing = true;
            break;
        }
        if !initializing {
            // Restarts of completed init containers no longer count.
            self.restarts = sidecar_restarts;
        }
        initializing
    }

    /// Adds the regular containers to the summary. The first container that is waiting or has terminated determines the
    /// status.
    fn add_containers(&mut self, pod: &Value) {
        let mut any_running = false;
        for status in list_at(pod, &["status", "containerStatuses"]).iter().rev() {
            self.count_restarts(status);
            let state = status.get("state");
            let waiting = str_at(status, &["state", "waiting", "reason"]).unwrap_or_default();
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.status);
            } else if let Some(termination) = state.and_then(|state| state.get("terminated")) {
                self.status = termination_reason(termination);
            } else if bool_at(status, &["ready"])
                && state.is_some_and(|state| state.get("running").is_some())
            {
                any_running = true;
                self.ready += 1;
            }
        }
        if self.status == "Completed" && any_running {
            let ready = condition(pod, "Ready") == Some(true);
            if ready { "Running" } else { "NotReady" }.clone_into(&mut self.status);
        }
    }

    fn count_restarts(&mut self, status: &Value) {
        self.restarts =
            self.restarts.saturating_add(i64_at(status, &["restartCount"]).unwrap_or_default());
        let ended =
            str_at(status, &["lastState", "terminated", "finishedAt"]).and_then(time::parse_time);
        self.last_restart = self.last_restart.max(ended);
    }
}

fn termination_reason(termination: &Value) -> String {
    if let Some(reason) = str_at(termination, &["reason"]).filter(|reason| !reason.is_empty()) {
        return reason.to_owned();
    }
    match i64_at(termination, &["signal"]).unwrap_or_default() {
        0 => format!("ExitCode:{}", i64_at(termination, &["exitCode"]).unwrap_or_default()),
        signal => format!("Signal:{signal}"),
    }
}

fn is_scheduling_gated(pod: &Value) -> bool {
    list_at(pod, &["status", "conditions"]).iter().any(|condition| {
        str_at(condition, &["type"]) == Some("PodScheduled")
            && str_at(condition, &["reason"]) == Some("SchedulingGated")
    })
}

fn address(pod: &Value) -> &str {
    let first =
        list_at(pod, &["status", "podIPs"]).first().and_then(|address| str_at(address, &["ip"]));
    first.or_else(|| str_at(pod, &["status", "podIP"])).unwrap_or_default()
}

fn format_readiness_gates(pod: &Value) -> String {
    let gates = list_at(pod, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return NONE.to_owned();
    }
    let is_satisfied = |gate: &&Value| {
        condition(pod, str_at(gate, &["conditionType"]).unwrap_or_default()) == Some(true)
    };
    format!("{}/{}", gates.iter().filter(is_satisfied).count(), gates.len())
}
