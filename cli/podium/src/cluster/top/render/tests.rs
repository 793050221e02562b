use serde_json::{Value, json};

use super::*;
use crate::cluster::top::snapshot::Lists;
use crate::connect::api::decode_all;

fn node(name: &str, ready: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {
        "conditions": [{"type": "Ready", "status": ready}], "allocatable": {"cpu": "2", "memory": "1Gi"},
    }})
}

fn pod(name: &str, state: Value) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"nodeName": "n1", "containers": [{}]},
        "status": {"phase": "Running", "containerStatuses": [state]}})
}

fn uses(name: &str, containers: &[(&str, &str)]) -> Value {
    let usage = |(cpu, memory): &(&str, &str)| json!({"usage": {"cpu": cpu, "memory": memory}});
    let containers: Value = containers.iter().map(usage).collect();
    json!({"metadata": {"namespace": "shop", "name": name}, "containers": containers})
}

/// Builds test data with `more` additional idle pods.
fn sight(more: usize, order: SortOrder) -> ClusterSnapshot {
    let crashes = json!({"restartCount": 4, "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    let well = json!({"ready": true});
    let pods = [pod("db", well.clone()), pod("web", well.clone()), pod("worker", crashes)];
    let idle = (0..more).map(|number| pod(&format!("idle-{number:02}"), well.clone()));
    let lists = Lists {
        troubles: decode_all(&[json!({
            "severity": "Critical", "about": {"kind": "Node", "name": "n2"},
            "cause": "It is silent.", "next": "Switch it on.",
        })]).unwrap(),
        nodes: decode_all(&[node("n1", "True"), node("n2", "Unknown")]).unwrap(),
        node_metrics: decode_all(&[
            json!({"metadata": {"name": "n1"}, "usage": {"cpu": "1000000000n", "memory": "262144Ki"}}),
        ]).unwrap(),
        pods: decode_all(&Vec::from_iter(pods.into_iter().chain(idle))).unwrap(),
        pod_metrics: decode_all(&[
            uses("db", &[("3m", "200Mi")]),
            uses("web", &[("20m", "8Mi"), ("5000000n", "2Mi")]),
        ]).unwrap(),
    };
    let mut sight = ClusterSnapshot::join("demo", lists);
    sight.sort(order);
    sight
}

fn view(rows: usize, columns: usize, scrolled: usize) -> View {
    View { rows, columns, order: SortOrder::Cpu, scrolled, stale: None }
}

#[test]
fn problems_and_unhealthy_rows_are_listed_first() {
    let expected = "cluster demo: 1 of 2 nodes Ready, 2 of 3 pods healthy

! Critical, Node n2: It is silent.
  → Switch it on.

  NODE  STATUS      CPU                     MEMORY                     PODS  DISK
! n2    NotReady      -                          -                        0     -
  n1    Ready     1000m  [#####.....]  50%   256Mi  [###.......]  25%     3     -

  POD          CPU  MEMORY  STATUS            READY  RESTARTS  NODE
! shop/worker    -       -  CrashLoopBackOff  0/1           4  n1
  shop/web     25m    10Mi  Running           1/1           0  n1
  shop/db       3m   200Mi  Running           1/1           0  n1";
    assert_eq!(render_all(&sight(0, SortOrder::Cpu)).join("\n"), expected);
}

#[test]
fn each_sort_order_selects_expected_first_row() {
    let names =
        |order| sight(1, order).pods.into_iter().map(|it| it.state.name).collect::<Vec<_>>();
    assert_eq!(names(SortOrder::Cpu), ["worker", "web", "db", "idle-00"]);
    assert_eq!(names(SortOrder::Memory), ["worker", "db", "web", "idle-00"]);
    assert_eq!(names(SortOrder::Name), ["worker", "db", "idle-00", "web"]);
}

#[test]
fn scrolling_ends_with_the_last_pod() {
    let (lines, scrolled) = render_screen(&sight(40, SortOrder::Cpu), &view(24, 80, 1000));
    assert_eq!(scrolled, 30);
    assert!(lines[22].contains("shop/idle-39"), "{lines:#?}");
    assert!(lines[23].ends_with("31-43 of 43"), "{lines:#?}");
}

#[test]
fn frame_fits_any_screen_with_untrusted_text() {
    let mut sight = sight(40, SortOrder::Cpu);
    sight.troubles =
        decode_all(&vec![json!({"cause": "\u{1b}[2J größer ".repeat(50)}); 9]).unwrap();
    sight.pods[0].state.name = "ä".repeat(253);
    for (rows, columns) in [(1, 1), (2, 0), (5, 3), (24, 80), (200, 400)] {
        let view = View { stale: Some("no answer".to_owned()), ..view(rows, columns, 7) };
        let (lines, _) = render_screen(&sight, &view);
        assert_eq!(lines.len(), rows);
        assert!(lines.iter().all(|it| it.chars().count() <= columns && !it.contains('\u{1b}')));
    }
    let screen = render_screen(&sight, &view(24, 80, 0)).0.join("\n");
    assert!(screen.contains("more lines") && screen.contains("shop/web"), "{screen}");
}
