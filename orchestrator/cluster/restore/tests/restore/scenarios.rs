//! Single situations of undelete, restore and import.

use podium_api::User;
use podium_api::authorization::rbac;
use podium_api::pipeline::{DeleteOptions, WriteOptions};
use podium_restore::trash::{Leftover, Query};
use podium_restore::{Item, Options, Outcome, Reference, Request, RestoreError, State};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, object, trash};
use serde_json::json;

use crate::client::{Client, Command, Saved};
use crate::cluster::{CLAIM, CLAIMS, Cluster, EMPTY, finish, parse};
use crate::requests::find_target;

pub(crate) const RUN: &str = "
- {apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: runs.example.com}, spec: {group: example.com,
   scope: Namespaced, names: {kind: Run, plural: runs}, versions: [{name: v1, served: true, storage: true, subresources: {status: {}},
   schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
- {apiVersion: example.com/v1, kind: Run, metadata: {name: payout, namespace: shop}, spec: {amount: 5}}
";
const WEB: &str = "
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: shop}, spec: {selector: {matchLabels: {app: web}},
   template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: first}]}}}}
- {apiVersion: podium.dev/v1, kind: AddressPool, metadata: {name: lan}, spec: {addresses: [192.0.2.8/29]}}
- {apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop},
   spec: {type: LoadBalancer, selector: {app: web}, ports: [{name: a, port: 80, nodePort: 30080}, {name: b, port: 81, nodePort: 30081}]}}
- {apiVersion: v1, kind: Service, metadata: {name: admin, namespace: shop}, spec: {type: LoadBalancer, ports: [{port: 80}]}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, namespace: shop}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
";

pub(crate) fn start() -> Cluster {
    let cluster = Cluster::new(0);
    cluster.write(1);
    cluster
}

pub(crate) fn undelete(selector: &str) -> Command {
    Command::Undelete(Query { objects: vec![selector.parse().unwrap()], ..Query::default() })
}

pub(crate) fn undo(id: &str) -> Command {
    Command::Undelete(Query { ids: vec![id.to_owned()], ..Query::default() })
}

pub(crate) fn replace() -> Options {
    Options { replace: true, ..Options::default() }
}

#[track_caller]
pub(crate) fn expect(
    is_success: bool,
    cluster: &Cluster,
    command: &Command,
    options: &Options,
) -> Outcome {
    let outcome = Client::new(cluster, command).run(options).unwrap();
    let states: Vec<_> = outcome.items.iter().map(|item| (&item.key.name, &item.state)).collect();
    assert_eq!(outcome.is_success(), is_success, "{states:?} {:?}", outcome.leftovers);
    cluster.settle();
    outcome
}

pub(crate) fn find<'a>(outcome: &'a Outcome, kind: &str, name: &str) -> &'a Item {
    outcome.items.iter().find(|item| item.object["kind"] == kind && item.key.name == name).unwrap()
}

pub(crate) fn delete_namespace(cluster: &Cluster) {
    cluster.delete("Namespace", "shop");
    cluster.settle();
}

#[test]
fn replacement_continues_after_any_write_and_no_pod_sees_a_mix() {
    for writes in 0.. {
        let cluster = start();
        let command = Command::Restore(Saved::take(&cluster), "namespace/shop");
        cluster.write(2);
        cluster.starts.take();
        let client = Client::new(&cluster, &command);
        client.writes_left.set(writes);
        if client.run(&replace()).is_ok() {
            assert!(writes > 10);
            break;
        }
        cluster.settle();
        expect(true, &cluster, &command, &replace());
        assert_eq!(cluster.starts.take(), [[1, 1]], "after {writes} writes");
    }
}

#[test]
fn replacement_is_undone_by_its_id_and_not_by_a_repeat() {
    let cluster = start();
    delete_namespace(&cluster);
    cluster.heal();
    cluster.settle();
    cluster.write(2);
    cluster.patch("Secret", "login", &json!({"data": {"password": "bmV3"}}));
    let read = || {
        (
            cluster.starts.borrow().last().cloned().unwrap(),
            cluster.get("Secret", "login")["data"]["password"].clone(),
        )
    };
    expect(false, &cluster, &undelete("ns/shop"), &Options::default());
    let replaced = expect(true, &cluster, &undelete("ns/shop"), &replace()).replaced.unwrap();
    assert_eq!(read(), (vec![1, 1], json!("Zmlyc3Q=")));
    assert!(matches!(
        Client::new(&cluster, &undelete("pvc/data-db-0")).run(&replace()),
        Err(RestoreError::NotFound { .. })
    ));
    // Release 0.3.0 needs a member with the entry's ID.
    assert!(
        cluster
            .pipeline
            .store()
            .local()
            .range(&format!("/trash/objects/{replaced}/{replaced}/"))
            .next()
            .is_some()
    );
    expect(true, &cluster, &undo(&replaced), &replace());
    assert_eq!(read(), (vec![2, 2], json!("bmV3")));
}

#[test]
fn nothing_is_replaced_unless_the_trash_keeps_all_and_all_data_is_there() {
    let cluster = start();
    let mut backup = Saved::take(&cluster);
    let [data, wal] = cluster.write(2);
    cluster.patch(
        "PersistentVolume",
        &data,
        &json!({"metadata": {"annotations": {podium_types::storage::PROVISIONED_BY: null}}}),
    );
    let outcome = expect(false, &cluster, &Command::Restore(backup.clone(), "ns/shop"), &replace());
    assert_eq!(
        find(&outcome, CLAIM, CLAIMS[0]).state,
        State::Failed(RestoreError::WouldErase(data.clone()))
    );
    let target = find_target(&cluster.pipeline, Reference::core(CLAIM, "shop", CLAIMS[0])).unwrap();
    let options =
        DeleteOptions { trash_entry: Some("0123abcd".to_owned()), ..DeleteOptions::default() };
    assert_eq!(
        finish(cluster.pipeline.delete(&User::admin(), &target, &options)).unwrap_err().code,
        403
    );

    cluster.patch(
        "PersistentVolume",
        &data,
        &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}),
    );
    let complete = Command::Restore(backup.clone(), "ns/shop");
    backup.disks.remove(&wal);
    expect(false, &cluster, &Command::Restore(backup, "ns/shop"), &replace());
    assert_eq!(
        (CLAIMS.map(|claim| cluster.read(claim)), cluster.starts.borrow().len()),
        ([Some(2); 2], 1)
    );
    let replaced = expect(true, &cluster, &complete, &replace()).replaced.unwrap();
    expect(true, &cluster, &undo(&replaced), &replace());
    assert_eq!(cluster.read(CLAIMS[0]), Some(2));

    cluster.patch(
        "Namespace",
        "kube-system",
        &json!({"metadata": {"annotations": {trash::RETENTION: "off"}}}),
    );
    assert_eq!(
        Client::new(&cluster, &complete).run(&replace()).unwrap_err(),
        RestoreError::TrashOff
    );
}

#[test]
fn claim_that_was_deleted_twice_needs_a_choice() {
    let cluster = start();
    for _ in 0..2 {
        cluster.delete(CLAIM, CLAIMS[0]);
        cluster.delete("Pod", "db-0");
        cluster.settle();
    }
    for command in [undelete("pvc/data-db-0"), Command::Undelete(Query::default())] {
        assert!(matches!(
            Client::new(&cluster, &command).run(&replace()),
            Err(RestoreError::AmbiguousDeletion { .. })
        ));
    }
}

#[test]
fn terminating_claim_names_its_pod_and_is_replaced() {
    let cluster = start();
    cluster.delete(CLAIM, CLAIMS[0]);
    assert_eq!(
        expect(false, &cluster, &undelete("pvc/data-db-0"), &Options::default()).items[0].notes,
        ["used by pod db-0"]
    );
    cluster.write(2);
    expect(true, &cluster, &undelete("pvc/data-db-0"), &replace());
    assert_eq!(cluster.starts.take(), [[EMPTY; 2], [2; 2]]);
}

#[test]
fn namespace_that_waits_for_its_own_operator_is_replaced_and_status_returns_with_the_create() {
    let cluster = start();
    cluster.apply(RUN);
    cluster.patch(
        "Run",
        "payout",
        &json!({"metadata": {"finalizers": ["example.com/cleanup"]}, "spec": {"amount": 6}}),
    );
    let key = ObjectKey::new(GroupResource::new("example.com", "runs"), "shop", "payout");
    cluster.set_status(&key, &json!({"phase": "Succeeded", "observedGeneration": 2}));
    delete_namespace(&cluster);
    expect(false, &cluster, &undelete("ns/shop"), &Options::default());
    expect(true, &cluster, &undelete("ns/shop"), &replace());
    let run = cluster.get("Run", "payout");
    assert_eq!(
        (&run["status"]["phase"], object::generation(&run), object::finalizers(&run).count()),
        (&json!("Succeeded"), 2, 1)
    );
    assert_eq!(cluster.pipeline.store().local().get(&key.storage_key()).unwrap().version, 1);
    assert_eq!(cluster.read(CLAIMS[0]), Some(1));
}

#[test]
fn restore_parameters_need_their_permissions() {
    let cluster = start();
    // No other role applies until the default ones exist.
    for (_, role) in rbac::defaults::objects().iter().filter(|(key, _)| key.namespace.is_empty()) {
        cluster.create(role).unwrap();
    }
    cluster.apply(RUN);
    cluster.apply("
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: team, namespace: shop}, rules: [{apiGroups: ['*'], resources: [runs], verbs: ['*']}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: team, namespace: shop}, roleRef: {kind: Role, name: team}, subjects: [{kind: User, name: member}]}
");
    let user = User {
        name: "member".to_owned(),
        groups: vec!["system:authenticated".to_owned()],
        ..User::admin()
    };
    let target =
        |name| find_target(&cluster.pipeline, Reference::core("Run", "shop", name)).unwrap();
    let run = json!({"apiVersion": "example.com/v1", "kind": "Run", "metadata": {"name": "forged"}, "status": {"phase": "Approved"}});
    let create = |restores| {
        finish(cluster.pipeline.create(
            &user,
            &target(""),
            run.clone().into(),
            &WriteOptions { restores, ..WriteOptions::default() },
        ))
    };
    assert_eq!(create(true).unwrap_err().code, 403);
    assert!(create(false).unwrap().object["status"].is_null());
    let options =
        DeleteOptions { trash_entry: Some("0123abcd".to_owned()), ..DeleteOptions::default() };
    assert_eq!(
        finish(cluster.pipeline.delete(&user, &target("payout"), &options)).unwrap_err().code,
        403
    );
}

#[test]
fn separate_deletions_return_together_or_are_named() {
    for command in [
        undelete("ns/shop"),
        Command::Undelete(Query {
            user: Some(User::admin().name),
            namespace: Some("shop".to_owned()),
            ..Query::default()
        }),
    ] {
        let cluster = start();
        cluster.delete(CLAIM, CLAIMS[0]);
        cluster.delete("Secret", "login");
        delete_namespace(&cluster);
        expect(true, &cluster, &command, &Options::default());
        assert_eq!(cluster.starts.take(), [[EMPTY; 2], [1; 2]]);
        assert_eq!(cluster.send(Request::ListTrash)["entries"], json!([]));
    }
    let cluster = start();
    cluster.delete(CLAIM, CLAIMS[0]);
    cluster.delete("StatefulSet", "db");
    delete_namespace(&cluster);
    let outcome = expect(false, &cluster, &undelete("ns/shop"), &Options::default());
    let Leftover::Claim { id, .. } = &outcome.leftovers[0] else { panic!("{outcome:?}") };
    expect(true, &cluster, &undo(id), &Options::default());
    assert_eq!(cluster.read(CLAIMS[0]), Some(1));
}

#[test]
fn stateful_set_brings_its_missing_claims_or_waits() {
    let cluster = start();
    let backup = Saved::take(&cluster);
    cluster.write(2);
    let uid = object::uid(&cluster.get(CLAIM, CLAIMS[0])).to_owned();
    cluster.delete("StatefulSet", "db");
    cluster.delete(CLAIM, CLAIMS[0]);
    cluster.settle();
    cluster.send(Request::PurgeTrash(&[&uid]));
    let outcome = expect(false, &cluster, &undelete("sts/db"), &Options::default());
    assert_eq!(
        find(&outcome, "StatefulSet", "db").state,
        State::Failed(RestoreError::MissingClaim(CLAIMS[0].to_owned()))
    );
    let restore = Command::Restore(backup, "sts/db");
    expect(false, &cluster, &restore, &Options::default());
    assert!(!cluster.is_running());
    expect(true, &cluster, &restore, &replace());
    assert!(cluster.is_running());
    assert_eq!(CLAIMS.map(|claim| cluster.read(claim)), [Some(1); 2]);
}

#[test]
fn addresses_free_ports_and_rollout_history_return() {
    let cluster = start();
    cluster.apply(WEB);
    cluster.patch("Deployment", "web", &json!({"spec": {"template": {"spec": {"containers": [{"name": "web", "image": "second"}]}}}}));
    cluster.settle();
    let summarize = || {
        let revisions = cluster.list_all().into_iter().filter(|(key, _)| {
            [resources::REPLICA_SETS, resources::CONTROLLER_REVISIONS].contains(&key.resource)
        });
        let revisions: Vec<_> = revisions
            .map(|(key, object)| {
                (
                    key.name,
                    ["replicas", "template"].map(|field| object["spec"][field].clone()),
                    object::controller_of(&object).is_some(),
                )
            })
            .collect();
        let services = ["web", "admin"].map(|name| cluster.get("Service", name));
        (
            revisions,
            services.map(|service| {
                ["/spec/clusterIP", "/spec/ports/0/nodePort", "/status/loadBalancer/ingress/0/ip"]
                    .map(|field| service.pointer(field).unwrap().clone())
            }),
        )
    };
    let before = summarize();
    delete_namespace(&cluster);
    cluster.apply("[{apiVersion: v1, kind: Service, metadata: {name: other, namespace: default}, spec: {type: NodePort, ports: [{port: 1, nodePort: 30081}]}}]");
    let outcome = expect(true, &cluster, &undelete("ns/shop"), &Options::default());
    assert_eq!((summarize(), 3), (before.clone(), before.0.len()));
    assert!(
        matches!(&find(&outcome, "Service", "web").notes[..], [note] if note.starts_with("its node port has changed from 30081"))
    );
}

#[test]
fn finished_work_of_a_job_does_not_run_again() {
    let cluster = start();
    cluster.apply("[{apiVersion: batch/v1, kind: Job, metadata: {name: mail, namespace: shop}, spec: {completionMode: Indexed, completions: 2,
        template: {spec: {restartPolicy: Never, containers: [{name: mail, image: mail}]}}}}]");
    let list_pods = || {
        cluster
            .list_all()
            .into_keys()
            .filter(|key| key.resource == resources::PODS && key.name.starts_with("mail"))
            .collect::<Vec<_>>()
    };
    for index in 0..2 {
        let pods = list_pods();
        assert!(pods.len() == 1 && pods[0].name.starts_with(&format!("mail-{index}")), "{pods:?}");
        cluster.set_status(&pods[0], &json!({"phase": "Succeeded"}));
        cluster.settle();
        delete_namespace(&cluster);
        expect(true, &cluster, &undelete("ns/shop"), &Options::default());
    }
    assert!(
        list_pods().is_empty()
            && trash::has_finished(&resources::JOBS, &cluster.get("Job", "mail"))
    );
}

#[test]
fn copy_takes_no_traffic_or_volume() {
    let cluster = start();
    cluster.apply(WEB);
    let backup = Saved::take(&cluster);
    cluster.write(2);
    let options = Options { new_name: Some("old".to_owned()), replace: true, ..Options::default() };
    for selector in ["deploy/web", "ns/shop"] {
        assert_eq!(
            expect(true, &cluster, &Command::Restore(backup.clone(), selector), &options).replaced,
            None
        );
    }
    let read = |kind| cluster.send(Request::Get(Reference::core(kind, "old", "web")));
    assert_eq!(cluster.get("Deployment", "old")["spec"]["replicas"], 0);
    assert!(read("Ingress").is_null() && read("Service")["spec"]["type"] == "ClusterIP");
    assert!(cluster.starts.borrow().contains(&vec![1, 1]) && cluster.read(CLAIMS[0]) == Some(2));
}

#[test]
fn empty_volume_and_mark_of_an_older_release_do_not_count_as_the_data() {
    let cluster = start();
    let backup = Saved::take(&cluster);
    let uid = object::uid(&cluster.get(CLAIM, CLAIMS[0])).to_owned();
    delete_namespace(&cluster);
    let without_data = Command::Restore(Saved { disks: [].into(), ..backup.clone() }, "ns/shop");
    for _ in 0..2 {
        expect(
            true,
            &cluster,
            &without_data,
            &Options { empty_volumes: true, ..Options::default() },
        );
    }
    expect(false, &cluster, &Command::Restore(backup, "ns/shop"), &Options::default());
    cluster.patch(CLAIM, CLAIMS[0], &json!({"metadata": {"annotations": {trash::RESTORED_FROM: uid, "podium.dev/restored-empty": null}}}));
    expect(false, &cluster, &undelete("pvc/data-db-0"), &Options::default());
}

#[test]
fn volume_stays_in_the_trash_if_its_new_claim_is_deleted_before_it_is_bound() {
    let cluster = start();
    let [handle, _] = cluster.write(2);
    let mut volume = podium_restore::strip(
        &resources::PERSISTENT_VOLUMES,
        &cluster.get("PersistentVolume", &handle),
    );
    delete_namespace(&cluster);
    volume["spec"]["claimRef"]["uid"] = json!("gone");
    cluster.create(&volume).unwrap();
    cluster.settle();
    expect(true, &cluster, &undelete("ns/shop"), &Options::default());
    assert_eq!(cluster.read(CLAIMS[0]), Some(2));
}

#[test]
fn pod_without_a_controller_is_started_again_with_the_replaced_secret() {
    let cluster = start();
    let backup = Saved::take(&cluster);
    cluster.patch("Secret", "login", &json!({"data": {"password": "bmV3"}, "immutable": true}));
    let spec = &parse(crate::cluster::APPLICATION)[2]["spec"]["template"]["spec"];
    cluster.create(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bare", "namespace": "shop"}, "spec": spec})).unwrap();
    cluster.settle();
    cluster.starts.take();
    expect(true, &cluster, &Command::Restore(backup, "secret/login"), &replace());
    assert_eq!(cluster.starts.take(), [vec![], vec![1, 1]]);
    assert_eq!(cluster.get("Secret", "login")["data"]["password"], "Zmlyc3Q=");
}

#[test]
fn volume_of_a_live_claim_is_undeleted() {
    let cluster = start();
    let name = cluster.get(CLAIM, CLAIMS[0])["spec"]["volumeName"].as_str().unwrap().to_owned();
    cluster.delete("PersistentVolume", &name);
    cluster.patch("PersistentVolume", &name, &json!({"metadata": {"finalizers": null}}));
    cluster.settle();
    assert_eq!(cluster.get(CLAIM, CLAIMS[0])["status"]["phase"], "Lost");
    expect(true, &cluster, &undelete(&format!("pv/{name}")), &Options::default());
    assert_eq!(cluster.get(CLAIM, CLAIMS[0])["status"]["phase"], "Bound");
    assert_eq!(cluster.read(CLAIMS[0]), Some(1));
}

#[test]
fn undelete_names_the_older_version_of_a_secret() {
    let cluster = start();
    let first = cluster.get("Secret", "login");
    cluster.delete("Secret", "login");
    cluster.apply("[{apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, stringData: {password: second}}]");
    cluster.delete("Secret", "login");
    let outcome = expect(true, &cluster, &undelete("secret/login"), &Options::default());
    let [Leftover::OlderVersion { id, .. }] = &outcome.leftovers[..] else {
        panic!("{:?}", outcome.leftovers)
    };
    let query = Query {
        objects: vec!["secret/login".parse().unwrap()],
        ids: vec![id.clone()],
        ..Query::default()
    };
    expect(true, &cluster, &Command::Undelete(query), &replace());
    assert_eq!(cluster.get("Secret", "login")["data"], first["data"]);
}

#[test]
fn class_or_claim_opts_out_of_the_trash_except_for_a_replacement() {
    let cluster = start();
    let backup = Command::Restore(Saved::take(&cluster), "statefulset/db");
    let annotate = |value| json!({"metadata": {"annotations": {trash::RETENTION: value}}});
    let class = Reference {
        api_version: "storage.k8s.io/v1",
        kind: "StorageClass",
        namespace: "",
        name: "local",
    };
    cluster.send(Request::Patch(class, &annotate("off")));
    let replaced = cluster.write(2);
    expect(true, &cluster, &backup, &replace());
    cluster.patch(CLAIM, CLAIMS[0], &annotate("on"));
    let [kept, erased] = cluster.write(3);
    CLAIMS.iter().for_each(|claim| cluster.delete(CLAIM, claim));
    cluster.delete("Pod", "db-0");
    cluster.settle();
    let disks = cluster.disks.borrow();
    assert_eq!(
        [&replaced[0], &replaced[1], &kept, &erased].map(|it| disks.get(it).copied()),
        [Some(2), Some(2), Some(3), None]
    );
}

#[test]
fn clone_is_temporary_only_if_a_controller_has_just_made_it() {
    let cluster = start();
    let source = cluster.get(CLAIM, CLAIMS[0]);
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "login", "uid": object::uid(&cluster.get("Secret", "login")), "controller": true});
    let now = cluster.pipeline.now().wall;
    let find = |owners: serde_json::Value, hours: i64, name: &str| {
        let clone = json!({
            "metadata": {"namespace": "shop", "ownerReferences": owners, "creationTimestamp": now},
            "spec": {"dataSource": {"kind": CLAIM, "name": name}},
        });
        trash::find_clone_source(&clone, now + jiff::SignedDuration::from_hours(hours), |key| {
            cluster.list_all().remove(key)
        })
    };
    assert_eq!(
        find(json!([owner]), 12, CLAIMS[0]).as_ref().map(object::uid),
        Some(object::uid(&source))
    );
    assert_eq!(
        [
            find(json!([owner]), 13, CLAIMS[0]),
            find(json!([]), 1, CLAIMS[0]),
            find(json!([owner]), 1, "gone")
        ],
        [None, None, None]
    );
}

#[test]
fn later_helm_revisions_become_obsolete() {
    let record = |version: u32| json!({"kind": "Secret", "type": "helm.sh/release.v1", "metadata": {"namespace": "shop", "name": format!("v{version}"), "labels": {"name": "shop", "version": version.to_string()}}});
    let mut selection = podium_restore::Selection::default();
    selection.requested.insert(ObjectKey::of_namespace("shop"));
    selection
        .objects
        .extend([2, 9].map(|version| {
            (object::key_of(resources::SECRETS, &record(version)), record(version))
        }));
    selection.retire_later_revisions([1, 9, 10].map(record).into());
    assert_eq!(selection.obsolete.keys().map(|key| key.name.as_str()).collect::<Vec<_>>(), ["v10"]);
}

#[test]
fn undelete_names_a_policy_that_was_deleted_before_its_target() {
    let cluster = start();
    cluster.apply(
        "[{apiVersion: podium.dev/v1, kind: AccessPolicy, metadata: {name: staff, namespace: shop},
        spec: {targetRefs: [{kind: Ingress, name: web}], allowedSources: [10.0.0.0/8]}}]",
    );
    cluster.apply(
        "[{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, namespace: shop},
        spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}]",
    );
    cluster.delete("AccessPolicy", "staff");
    cluster.advance_clock(60);
    cluster.delete("Ingress", "web");
    let outcome = expect(true, &cluster, &undelete("ingress/web"), &Options::default());
    let is_named = |leftover: &Leftover| matches!(leftover, Leftover::EarlierPolicy(key) if key.name == "staff");
    assert!(outcome.leftovers.iter().any(is_named), "{:?}", outcome.leftovers);
    assert!(!cluster.get("AccessPolicy", "staff").is_null());
}
