//! Tests of service account tokens: claims, validity and mounting into pods.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use podium_api::authentication::tokens::{self, ISSUER};
use podium_store::TransactionId;
use podium_types::GroupResource;

use super::*;

/// Creates the cluster's token-signing keys.
async fn with_keys(world: &Fixture) {
    let keys = tokens::initial_keys(TransactionId(1)).expect("keys");
    world.store.submit(keys).await.expect("committed");
}

/// Returns a cluster with token-signing keys and the ServiceAccounts `default` and `robot`.
async fn cluster() -> Fixture {
    let world = Fixture::new().await;
    with_keys(&world).await;
    for name in ["default", "robot"] {
        let account = json!({"metadata": {"name": name, "namespace": "default"}});
        world.create(resources::SERVICE_ACCOUNTS, account).await.expect("created");
    }
    world
}

fn robots_pod(name: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["serviceAccountName"] = json!("robot");
    pod
}

async fn ask(world: &Fixture, user: &User, account: &str, spec: Value) -> Result<Value, Status> {
    let key = ObjectKey::new(resources::SERVICE_ACCOUNTS, "default", account);
    let target = world.pipeline.target(&key)?.part("token")?;
    let input = json!({"spec": spec}).into();
    let written = world.pipeline.create(user, &target, input, &WriteOptions::default()).await?;
    assert_eq!(written.revision, 0, "nothing is written");
    Ok(written.object)
}

fn bound_to(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "name": name})
}

fn token(answer: &Value) -> String {
    answer["status"]["token"].as_str().expect("a token").to_owned()
}

/// Decodes a token's claims.
fn claims(answer: &Value) -> Value {
    let token = token(answer);
    let part = token.split('.').nth(1).expect("three parts");
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).expect("base64")).expect("JSON")
}

async fn review(world: &Fixture, token: &str, audiences: &[&str]) -> Value {
    let names = GroupResource::new("authentication.k8s.io", "tokenreviews");
    let question = json!({"spec": {"token": token, "audiences": audiences}});
    world.create(names, question).await.expect("answered").object["status"].clone()
}

async fn is_valid(world: &Fixture, token: &str) -> bool {
    review(world, token, &[]).await["authenticated"] == true
}

async fn remove(world: &Fixture, resource: GroupResource, name: &str) {
    let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    world.delete(&ObjectKey::new(resource, "default", name), &options).await.expect("deleted");
}

#[test]
fn token_claims_match_kubernetes() {
    block_on(async {
        let world = cluster().await;
        let node = json!({"metadata": {"name": "n1"}});
        let node = world.create(resources::NODES, node).await.expect("created").object;
        let pod = world.create(resources::PODS, robots_pod("p")).await.expect("created").object;
        let uid = object::uid(&pod).to_owned();
        let binding = [(pod_key("p"), uid.clone())];
        world.pipeline.bind(&world.admin, "n1", &binding).await.expect("allowed");

        let wish = json!({"expirationSeconds": 3607, "boundObjectRef": bound_to("Pod", "p")});
        let answer = ask(&world, &world.admin, "robot", wish).await.expect("a token");
        assert_eq!(answer["status"]["expirationTimestamp"], "2026-11-21T11:00:07Z");
        assert_eq!(answer["spec"]["audiences"], json!([ISSUER]));
        let now = 1_795_255_200;
        let mut said = claims(&answer);
        let id = said["jti"].take();
        assert_eq!(id.as_str().map(str::len), Some(36));
        let account = ObjectKey::new(resources::SERVICE_ACCOUNTS, "default", "robot");
        let account = world.get(&account).await.expect("there");
        let expected = json!({
            "aud": [ISSUER], "exp": now + 365 * 24 * 3600, "iat": now, "iss": ISSUER, "jti": null,
            "kubernetes.io": {
                "namespace": "default", "node": {"name": "n1", "uid": object::uid(&node)},
                "pod": {"name": "p", "uid": uid}, "serviceaccount": {"name": "robot", "uid": object::uid(&account)},
                "warnafter": now + 3607,
            },
            "nbf": now, "sub": "system:serviceaccount:default:robot",
        });
        assert_eq!(said, expected);

        let status = review(&world, &token(&answer), &[]).await;
        let of_token = |what: &str| format!("authentication.kubernetes.io/{what}");
        assert_eq!(status["audiences"], json!([ISSUER]));
        assert_eq!(
            status["user"],
            json!({
                "username": "system:serviceaccount:default:robot", "uid": object::uid(&account),
                "groups": ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"],
                "extra": {
                    of_token("credential-id"): [format!("JTI={}", id.as_str().expect("a text"))],
                    of_token("node-name"): ["n1"], of_token("node-uid"): [object::uid(&node)],
                    of_token("pod-name"): ["p"], of_token("pod-uid"): [uid],
                },
            })
        );
        let hour = ask(&world, &world.admin, "robot", json!({})).await.expect("a token");
        assert_eq!(claims(&hour)["exp"], now + 3600);
        assert_eq!(claims(&hour)["kubernetes.io"]["warnafter"], Value::Null);
    });
}

#[test]
fn token_expires_by_time_and_with_its_bound_object() {
    block_on(async {
        let world = cluster().await;
        let secret = json!({"metadata": {"name": "s", "namespace": "default"}});
        world.create(resources::SECRETS, secret.clone()).await.expect("created");
        world.create(resources::PODS, robots_pod("p")).await.expect("created");
        let wish = |bound: Value| json!({"boundObjectRef": bound});
        let mut tokens = Vec::new();
        for bound in [bound_to("Pod", "p"), bound_to("Secret", "s"), Value::Null] {
            let answer = ask(&world, &world.admin, "robot", wish(bound)).await.expect("a token");
            tokens.push(token(&answer));
        }
        let count = async || {
            let mut all = Vec::new();
            for token in &tokens {
                all.push(is_valid(&world, token).await);
            }
            all
        };
        assert_eq!(count().await, [true, true, true]);
        remove(&world, resources::PODS, "p").await;
        world.create(resources::PODS, robots_pod("p")).await.expect("another of the name");
        assert_eq!(count().await, [false, true, true]);
        remove(&world, resources::SECRETS, "s").await;
        world.create(resources::SECRETS, secret).await.expect("another of the name");
        assert_eq!(count().await, [false, false, true]);
        world.clock.advance(3600 + 60);
        assert_eq!(count().await, [false, false, true], "clocks differ");
        world.clock.advance(1);
        assert_eq!(count().await, [false, false, false]);

        let last = ask(&world, &world.admin, "robot", json!({})).await.expect("a token");
        assert!(is_valid(&world, &token(&last)).await);
        remove(&world, resources::SERVICE_ACCOUNTS, "robot").await;
        assert!(!is_valid(&world, &token(&last)).await);
    });
}

#[test]
fn token_is_valid_only_for_its_audiences() {
    block_on(async {
        let world = cluster().await;
        let wish = json!({"audiences": ["vault", "bank"]});
        let token = token(&ask(&world, &world.admin, "robot", wish).await.expect("a token"));
        let status = review(&world, &token, &["bank", "shop"]).await;
        assert_eq!(
            (&status["authenticated"], &status["audiences"]),
            (&json!(true), &json!(["bank"]))
        );
        let status = review(&world, &token, &[]).await;
        assert_eq!(
            status["error"],
            format!(
                r#"[token audiences ["vault", "bank"] is invalid for the target audiences [{ISSUER:?}]]"#
            )
        );
        assert_eq!(review(&world, "a.b.c", &[]).await["error"], "invalid bearer token");
    });
}

#[test]
fn invalid_token_requests_are_rejected() {
    block_on(async {
        let world = cluster().await;
        world.create(resources::PODS, pod("p")).await.expect("created");
        let other = json!({"boundObjectRef": {"kind": "Pod", "name": "p", "uid": "another"}});
        for (account, spec, code, message) in [
            ("nobody", json!({}), 404, "serviceaccounts \"nobody\" not found"),
            (
                "robot",
                json!({"expirationSeconds": 599}),
                422,
                "may not specify a duration less than 10 minutes",
            ),
            (
                "robot",
                json!({"boundObjectRef": bound_to("Pod", "none")}),
                404,
                "pods \"none\" not found",
            ),
            (
                "robot",
                json!({"boundObjectRef": bound_to("Pod", "p")}),
                400,
                "different serviceaccount name",
            ),
            (
                "robot",
                json!({"boundObjectRef": bound_to("Service", "s")}),
                400,
                "cannot bind token to object of type",
            ),
            ("default", other, 409, "does not match the UID in record"),
        ] {
            let (found, _, text) = error_of(ask(&world, &world.admin, account, spec).await);
            assert_eq!(found, code, "{text}");
            assert!(text.contains(message), "{text}");
        }
        let long = json!({"expirationSeconds": 2 * 365 * 24 * 3600});
        let answer = ask(&world, &world.admin, "robot", long).await.expect("a shorter one");
        assert_eq!(answer["status"]["expirationTimestamp"], "2027-11-21T10:00:00Z");
        let old = Fixture::new().await;
        let account = json!({"metadata": {"name": "robot", "namespace": "default"}});
        old.create(resources::SERVICE_ACCOUNTS, account).await.expect("created");
        assert_eq!(error_of(ask(&old, &old.admin, "robot", json!({})).await).0, 503);
    });
}

#[test]
fn node_gets_tokens_only_for_its_own_pods() {
    block_on(async {
        let world = cluster().await;
        let mut uids = Vec::new();
        for (name, node) in [("mine", "n1"), ("other", "n2")] {
            world.create(resources::NODES, json!({"metadata": {"name": node}})).await.expect("it");
            let pod = world.create(resources::PODS, robots_pod(name)).await.expect("created");
            let uid = object::uid(&pod.object).to_owned();
            let binding = [(pod_key(name), uid.clone())];
            let bound = world.pipeline.bind(&world.admin, node, &binding).await;
            bound.expect("allowed").remove(0).expect("bound");
            uids.push(uid);
        }
        let node = User::node("n1", None);
        let of = |name: &str, uid: &str| json!({"kind": "Pod", "apiVersion": "v1", "name": name, "uid": uid});
        let mine = of("mine", &uids[0]);
        ask(&world, &node, "robot", json!({"boundObjectRef": mine})).await.expect("a token");
        for (spec, why) in [
            (json!({}), "not bound to a pod"),
            (json!({"boundObjectRef": bound_to("Pod", "mine")}), "without a uid"),
            (json!({"boundObjectRef": of("other", &uids[1])}), "scheduled on a different node"),
            (
                json!({"boundObjectRef": mine, "audiences": ["vault"]}),
                "not found in pod spec volume",
            ),
        ] {
            let (code, _, text) = error_of(ask(&world, &node, "robot", spec).await);
            assert_eq!(code, 403, "{text}");
            assert!(text.contains(why), "{text}");
        }
        let (code, ..) =
            error_of(ask(&world, &User::authenticated("bob", []), "robot", json!({})).await);
        assert_eq!(code, 403);
    });
}

#[test]
fn token_volume_is_mounted_unless_opted_out() {
    block_on(async {
        let world = cluster().await;
        let account = json!({
            "metadata": {"name": "quiet", "namespace": "default"}, "automountServiceAccountToken": false,
            "imagePullSecrets": [{"name": "registry"}],
        });
        world.create(resources::SERVICE_ACCOUNTS, account).await.expect("created");
        let made = async |name: &str, change: Value| {
            let mut pod = pod(name);
            for (field, value) in change.as_object().expect("fields") {
                pod["spec"][field] = value.clone();
            }
            world.create(resources::PODS, pod).await.expect("created").object["spec"].clone()
        };
        let volumes = |spec: &Value| spec["volumes"].as_array().map_or(0, Vec::len);

        let spec = made("a", json!({"initContainers": [{"name": "i", "image": "i"}]})).await;
        let place = "/var/run/secrets/kubernetes.io/serviceaccount";
        let name = spec["volumes"][0]["name"].as_str().expect("a volume");
        assert!(name.starts_with("kube-api-access-"));
        let mount = json!({"name": name, "readOnly": true, "mountPath": place});
        for list in ["initContainers", "containers"] {
            assert_eq!(spec[list][0]["volumeMounts"], json!([mount]));
        }
        let sources = &spec["volumes"][0]["projected"]["sources"];
        assert_eq!(
            sources[0]["serviceAccountToken"],
            json!({"path": "token", "expirationSeconds": 3607})
        );
        assert_eq!(sources[1]["configMap"]["name"], "kube-root-ca.crt");

        assert_eq!(volumes(&made("b", json!({"automountServiceAccountToken": false})).await), 0);
        let quiet = made("c", json!({"serviceAccountName": "quiet"})).await;
        assert_eq!(
            (volumes(&quiet), &quiet["imagePullSecrets"]),
            (0, &json!([{"name": "registry"}]))
        );
        let loud = json!({"serviceAccountName": "quiet", "automountServiceAccountToken": true});
        assert_eq!(volumes(&made("d", loud).await), 1);
        let own = json!({
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "image": "i", "volumeMounts": [{"name": "v", "mountPath": place}]}],
        });
        assert_eq!(volumes(&made("e", own).await), 1, "somebody has something else there");
        let copied = json!({"volumes": spec["volumes"], "containers": spec["containers"]});
        assert_eq!(made("f", copied).await["volumes"], spec["volumes"], "a copy of a pod");

        let mut unknown = pod("g");
        unknown["spec"]["serviceAccountName"] = json!("nobody");
        let message = "pods \"g\" is forbidden: error looking up service account default/nobody: serviceaccount \"nobody\" not found";
        let refused = error_of(world.create(resources::PODS, unknown).await);
        assert_eq!(refused, (403, "Forbidden", message.to_owned()));
    });
}

#[test]
fn a_cluster_without_keys_mounts_no_tokens() {
    block_on(async {
        let world = Fixture::new().await;
        let spec =
            world.create(resources::PODS, pod("p")).await.expect("created").object["spec"].clone();
        assert_eq!(spec["volumes"], Value::Null);
    });
}
