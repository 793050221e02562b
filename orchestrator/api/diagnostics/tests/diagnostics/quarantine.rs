//! Tests of diagnoses for objects that are quarantined after a panic, or whose controller's writes are refused.

use podium_diagnostics::Reason;
use podium_types::event_record::{WRITE_REFUSED, WRITE_UNBLOCKED};
use podium_types::kind::resources;
use podium_types::panic_containment::{PANICKED, RESUMED};
use serde_json::json;

use crate::fixture::{Fixture, ago, says};

#[test]
fn quarantine_is_shown_only_while_it_lasts() {
    let mut world = Fixture::new(0);
    let mut is_shown_after = |reason: &str, uid: &str, seconds| {
        let subject = json!({"apiVersion": "apps/v1", "kind": "Deployment", "namespace": "shop", "name": "web", "uid": uid});
        let event = json!({
            "involvedObject": subject, "reason": reason, "message": "panic at a.rs:1",
            "reportingComponent": "deployment-controller", "lastTimestamp": ago(seconds),
        });
        world.put(resources::EVENTS, &format!("shop/quarantine.web.{reason}"), event);
        let is_listed = world.listed().iter().any(|it| it.0 == "deployment.web:quarantined");
        for name in ["deployment.web", "deployment.web:quarantined"].iter().filter(|_| is_listed) {
            let cause = "Deployment web is quarantined by deployment-controller: panic at a.rs:1";
            says(&world.at(name), Reason::Quarantined, cause, "delete it");
        }
        is_listed
    };
    assert!(!is_shown_after(PANICKED, "web", 200), "no longer repeated");
    assert!(!is_shown_after(PANICKED, "deleted", 30));
    assert!(is_shown_after(PANICKED, "web", 30));
    assert!(!is_shown_after(RESUMED, "web", 20));
    assert!(is_shown_after(PANICKED, "web", 20));
}

#[test]
fn refused_write_is_shown_only_while_it_lasts() {
    let mut world = Fixture::new(0);
    let mut is_shown_after = |reason: &str, seconds| {
        let subject = json!({"apiVersion": "apps/v1", "kind": "Deployment", "namespace": "shop", "name": "web", "uid": "web"});
        let event = json!({
            "involvedObject": subject, "reason": reason, "message": "Cannot create replicasets.apps: denied",
            "reportingComponent": "deployment-controller", "lastTimestamp": ago(seconds),
        });
        world.put(resources::EVENTS, &format!("shop/refused.web.{reason}"), event);
        let is_listed =
            world.listed().iter().any(|listed| listed.0 == "deployment.web:writerefused");
        if is_listed {
            let cause = "deployment-controller cannot reconcile Deployment web: Cannot create replicasets.apps: denied";
            says(&world.at("deployment.web"), Reason::WriteRefused, cause, "webhook");
        }
        is_listed
    };
    assert!(!is_shown_after(WRITE_REFUSED, 200), "no longer repeated");
    assert!(is_shown_after(WRITE_REFUSED, 30));
    assert!(!is_shown_after(WRITE_UNBLOCKED, 20));
}
