//! Tests of diagnoses for workloads and their Services.

use podium_diagnostics::{LISTED_MAX, Reason, Severity};
use podium_types::kind::resources;
use serde_json::{Value, json};

use crate::fixture::{Fixture, NO_TAG, ago, condition, owned, pod, ready, says, unpulled, waiting};

fn serve(world: &mut Fixture, app: &str, target: &Value) {
    let spec = json!({"selector": {"app": app}, "ports": [{"port": 80, "targetPort": target}]});
    world.put(resources::SERVICES, "shop/web", json!({"spec": spec}));
}

#[test]
fn pods_with_one_cause_are_merged_with_their_service() {
    let mut world = Fixture::new(101);
    for number in 0..100 {
        world.put(resources::PODS, &format!("shop/p{number}"), unpulled(NO_TAG));
    }
    world.put(resources::PODS, "shop/slow", waiting("ContainerCreating", ""));
    serve(&mut world, "web", &json!(80));
    let all = world.look().survey("").troubles;
    let because = format!("the registry has no image shop:1 ({NO_TAG}).");
    let service = world.at("service.web");
    assert_eq!(all[0].also_affects, std::slice::from_ref(&service.subject));
    let diagnosis: Vec<_> =
        all.iter().chain([&service]).map(|it| (it.severity, it.cause.clone())).collect();
    let expected = [
        format!("100 pods of Deployment web do not start: {because}"),
        format!("Service web has no ready endpoints, because its pods do not start: {because}"),
    ];
    assert_eq!(diagnosis, expected.map(|it| (Severity::Critical, it)));
    assert_eq!(all[0].affected, 100);
    assert_eq!(world.at("namespace.shop").reason, Reason::ImageNotFound);
}

#[test]
fn each_diagnosis_can_be_fetched_by_name() {
    let mut world = Fixture::with(ready());
    assert_eq!(
        (world.listed(), &*world.at("deployment.web").cause),
        (vec![], "Deployment web has 1 of 1 pods ready.")
    );
    world.put(
        resources::PODS,
        "shop/b",
        waiting("CreateContainerConfigError", "secret \"s\" not found"),
    );
    world.put(resources::PODS, "shop/c", unpulled(NO_TAG));
    let listed = world.listed();
    let names: Vec<&str> = listed.iter().map(|it| &*it.0).collect();
    assert_eq!(names, ["deployment.web", "deployment.web:configmissing"]);
    for (name, severity, reason) in listed {
        assert_eq!((world.at(&name).reason, severity), (reason, Severity::Warning));
    }
}

#[test]
fn rejected_pod_creation_is_reported_while_pods_are_missing() {
    let policy = "ValidatingAdmissionPolicy 'owners' with binding 'b' denied request: exceeded quota: of, patience";
    let webhook = "Internal error occurred: failed calling webhook \"a.io\": failed to call webhook: no endpoints available";
    for (message, reason, cause, next) in [
        (
            "exceeded quota: few, requested: pods=1, used: pods=1, limited: pods=1",
            Reason::QuotaExceeded,
            "quota few is used up",
            "resourcequota few -n shop",
        ),
        (
            "failed quota: few: must specify cpu for: main",
            Reason::QuotaExceeded,
            "must specify cpu",
            "requests",
        ),
        (policy, Reason::PolicyForbids, "'owners'", "as owners requires"),
        (
            "violates PodSecurity \"baseline:latest\": privileged",
            Reason::PolicyForbids,
            "privileged",
            "enforce of namespace shop",
        ),
        (
            webhook,
            Reason::WebhookDown,
            "webhook a.io is not responding",
            "validatingwebhookconfiguration/checks",
        ),
        ("serviceaccount \"robot\" not found", Reason::CreateRefused, "robot", "missing"),
    ] {
        let mut world = Fixture::new(1);
        world.put(
            resources::VALIDATING_WEBHOOK_CONFIGURATIONS,
            "checks",
            json!({"webhooks": [{"name": "a.io"}]}),
        );
        serve(&mut world, "web", &json!(80));
        let message = format!("Error creating: pods \"web-1-x\" is forbidden: {message}");
        world.event("web-1", "FailedCreate", &message, 1000);
        assert_eq!(world.at("deployment.web").severity, Severity::Waiting, "that is over");
        world.event("web-1", "FailedCreate", &message, 2);
        says(&world.at("deployment.web"), reason, cause, next);
        says(&world.at("service.web"), reason, "Deployment web cannot create its pods", next);
        let diagnosis = world.tenant().at("shop", "deployment.web").expect("an answer");
        assert!(!diagnosis.next.contains("checks"), "{diagnosis:?}");
        world.put(resources::PODS, "shop/a", ready());
        assert_eq!(world.at("deployment.web").reason, Reason::Fine);
    }
}

#[test]
fn evicted_and_replaced_pod_is_reported_temporarily() {
    for (seconds, expected) in [(60, Reason::DiskFull), (6000, Reason::Fine)] {
        let mut evicted =
            pod(&json!({"state": {"terminated": {"exitCode": 137, "finishedAt": ago(seconds)}}}));
        let said = json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: ephemeral-storage. "});
        for field in ["phase", "reason", "message"] {
            evicted["status"][field] = said[field].clone();
        }
        let mut world = Fixture::with(ready());
        world.put(resources::PODS, "shop/b", evicted);
        assert_eq!(world.at("deployment.web").reason, expected);
    }
}

#[test]
fn cron_job_is_diagnosed_by_its_newest_job() {
    let mut world = Fixture::new(0);
    let job = |seconds, condition: Value| {
        let metadata = json!({"ownerReferences": owned("CronJob", "backup"), "creationTimestamp": ago(seconds)});
        json!({"metadata": metadata, "status": {"conditions": [condition]}})
    };
    let mut failed =
        pod(&json!({"state": {"terminated": {"exitCode": 3, "finishedAt": ago(5000)}}}));
    failed["metadata"]["ownerReferences"] = owned("Job", "backup-1");
    failed["status"]["phase"] = json!("Failed");
    world.put(resources::PODS, "shop/b", failed);
    world.put(resources::CRON_JOBS, "shop/backup", json!({}));
    world.put(
        resources::JOBS,
        "shop/backup-1",
        job(6000, condition("Failed", "True", "Job has reached the specified backoff limit")),
    );
    assert_eq!(
        world.listed(),
        [("cronjob.backup".to_owned(), Severity::Warning, Reason::JobFailed)]
    );
    says(
        &world.at("job.backup-1"),
        Reason::JobFailed,
        "exited with code 3",
        "kubectl logs b -n shop",
    );
    world.put(resources::JOBS, "shop/backup-2", job(50, condition("Suspended", "False", "")));
    assert_eq!(world.at("cronjob.backup").reason, Reason::JobFailed);
    world.put(resources::JOBS, "shop/backup-2", job(50, condition("Complete", "True", "")));
    assert_eq!(world.listed(), []);
}

#[test]
fn pod_problem_is_reported_on_its_custom_resource_owner() {
    let (mut world, mut pod) = (Fixture::new(0), unpulled(NO_TAG));
    pod["metadata"]["ownerReferences"] = owned("Kettle", "big");
    world.put(resources::PODS, "shop/a", pod);
    assert_eq!(world.listed()[0].0, "kettle.big");
    says(&world.at("kettle.big"), Reason::ImageNotFound, "1 pod of Kettle big does not start", "");
}

#[test]
fn service_reports_wrong_selector_or_target_port() {
    let mut listens = ready();
    listens["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "name": "http"}]);
    let mut world = Fixture::with(listens);
    serve(&mut world, "wbe", &json!(8080));
    says(
        &world.at("service.web"),
        Reason::NoPodMatches,
        "app=wbe (pods here have app=web)",
        "selector",
    );
    serve(&mut world, "web", &json!("htpp"));
    says(&world.at("service.web"), Reason::WrongTargetPort, "\"htpp\"", "targetPort");
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "ports": [{"port": 80}],
        "endpoints": [{"conditions": {"ready": true}, "targetRef": {"name": "a"}}],
    });
    world.put(resources::ENDPOINT_SLICES, "shop/web-x", slice);
    serve(&mut world, "web", &json!(80));
    says(
        &world.at("service.web"),
        Reason::WrongTargetPort,
        "listen on 8080 (http)",
        "edit service web -n shop",
    );
    world.put(resources::PODS, "shop/a", ready());
    assert_eq!(world.listed(), [], "a pod need not say where it listens");
}

#[test]
fn service_of_workload_scaled_to_zero_is_healthy() {
    let mut world = Fixture::new(0);
    serve(&mut world, "web", &json!(80));
    assert_eq!(world.listed(), []);
}

#[test]
fn truncated_list_keeps_the_most_severe_problems() {
    let mut world = Fixture::with(unpulled(NO_TAG));
    let mut bare = waiting("ContainerCreating", "");
    bare["metadata"] = json!({});
    for number in 0..3 * LISTED_MAX {
        world.put(resources::PODS, &format!("other/p{number}"), bare.clone());
    }
    let survey = world.look().survey("");
    assert_eq!((survey.troubles.len(), survey.more), (LISTED_MAX, 2 * LISTED_MAX + 1));
    assert_eq!(survey.troubles[0].name, "deployment.web");
}
