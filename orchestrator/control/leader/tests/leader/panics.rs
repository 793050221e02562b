//! Panic containment with the real controllers, pipeline and store.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use podium_api::admission::{AdmissionChain, AdmissionRequest, ValidatingPlugin};
use podium_api::{Status, step_executor};
use podium_types::panic_containment::{self, PANICKED, RESUMED, contain};
use podium_types::{Step, object};

use super::*;

/// An admission plugin that panics on the creation of a ReplicaSet with the image `poison`.
struct Faulty;

impl ValidatingPlugin for Faulty {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let is_poison = object["spec"]["template"]["spec"]["containers"][0]["image"] == "poison";
        assert!(!(is_poison && review.creates(&resources::REPLICA_SETS)), "injected");
        Box::pin(async { Ok(()) })
    }
}

fn deployment(name: &str, image: &str) -> Value {
    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": image}]}});
    let spec = json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

#[test]
fn other_deployments_roll_out_while_one_is_quarantined() {
    const EVENTS: &str = "/registry/core/events/default/quarantine.bad.";
    panic_containment::enable();
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    let mut admission = AdmissionChain::default();
    admission.validating.push(Arc::new(Faulty));
    let users = pipeline(&store).with_admission(admission);
    let has_event = |reason: &str| {
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).expect("JSON");
        store
            .local()
            .range(EVENTS)
            .any(|it| object::str_at(&parse(&it.value), &["reason"]) == Some(reason))
    };
    lead_during(&users, async {
        put_under(&store, "/registry/core/serviceaccounts/default/", 1).await;
        create(&users, deployment("bad", "poison")).await;
        put_under(&store, EVENTS, 1).await;
        create(&users, deployment("good", "web")).await;
        put_under(&store, "/registry/core/pods/default/good-", 2).await;
        assert!(has_event(PANICKED) && !has_event(RESUMED));

        let key = ObjectKey::new(resources::DEPLOYMENTS, "default", "bad");
        let fix = Step::Patch { key, subresource: None, patch: deployment("bad", "web") };
        step_executor::execute_step(&users, &User::admin(), fix).await.expect("patched");
        put_under(&store, "/registry/core/pods/default/bad-", 2).await;
        put_under(&store, EVENTS, 2).await;
        assert!(has_event(RESUMED));
    });
}

#[test]
fn panic_outside_a_boundary_aborts_the_process() {
    const CHILD: &str = "PODIUM_TEST_CHILD";
    if std::env::var_os(CHILD).is_some() {
        let before = std::panic::catch_unwind(|| contain("test", || panic!("not enabled")));
        assert!(before.is_err(), "without `install` a boundary hides nothing");
        panic_containment::install(|_, _, message| println!("contained: {message}"));
        let _: Result<(), _> = contain("test", || panic!("inside"));
        let _ = contain("test", || std::thread::spawn(|| panic!("outside")).join());
        return;
    }
    let mut child = Command::new(std::env::current_exe().expect("this test"));
    child.args(["panic_outside_a_boundary", "--nocapture"]).env(CHILD, "1");
    let output = child.current_dir(std::env::temp_dir()).output().expect("a child");
    assert!(String::from_utf8_lossy(&output.stdout).contains("contained: inside"), "{output:?}");
    assert_eq!(output.status.signal(), Some(6), "SIGABRT: {output:?}");
}
