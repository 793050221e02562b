//! Tests of authorization and validation for CertificateSigningRequests and ClusterTrustBundles.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_api::authorization::{Attributes, Authorizer, Decision, Subject};
use podium_api::node_watch::{BatchPart, NodeDetail, NodeWatches};
use podium_store::View;
use podium_types::kinds::certificates::pem;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::*;

/// Base64 output of `openssl req -new -subj /CN=jane/O=dev/O=ops`.
const REQUEST: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlJQkVEQ0J0d0lCQURBck1RMHdDd1lEVlFRRERBUnFZVzVsTVF3d0NnWURWUVFLREFOa1pYWXhEREFLQmdOVgpCQW9NQTI5d2N6QlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQUJNcUpCUGhvK2dvRFUwWUVrQXVyCnRkdUhiR3c4d0IzOE9hanZxVEJUNVhtMFNVcDhDU1BJWXQ4RzNJR2RKN2NPM280L0ErOXFHNmxOM0VGSjlFYkcKT3h1Z0tqQW9CZ2txaGtpRzl3MEJDUTR4R3pBWk1CY0dBMVVkRVFRUU1BNkNER3BoYm1VdVpYaGhiWEJzWlRBSwpCZ2dxaGtqT1BRUURBZ05JQURCRkFpQkg4L2VtQzd6NFB3R2dxUFBVa1RCbDZLNU10NlhNT3JSYlJ4emRTZHRhCkxnSWhBSUV6d2JjTUxpS1R5Zk5Tc1pxWE9SUk8zOFJuWDh4ZDJVbzRNU1E4czNBegotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";

/// An authorizer that allows everything, but limits signers to one domain.
pub(super) struct OneDomain;

impl Authorizer for OneDomain {
    fn authorize<'a>(&'a self, request: Attributes<'a>, _: View) -> BoxFuture<'a, Decision> {
        let allowed = match request.subject {
            Subject::Object { resource, name, .. } if resource.names.resource == "signers" => {
                name == "example.com/*"
            }
            Subject::Object { .. } | Subject::Path(_) => true,
        };
        let decision = if allowed { Decision::Allow } else { Decision::Deny(String::new()) };
        futures::future::ready(decision).boxed()
    }
}

#[test]
fn csr_decisions_require_signer_permission() {
    block_on(async {
        let world = Fixture::new().await;
        for (name, signer) in [("ours", "example.com/a"), ("theirs", "example.org/a")] {
            let spec = json!({"request": REQUEST, "signerName": signer, "usages": ["client auth"]});
            let request = json!({"metadata": {"name": name}, "spec": spec});
            world.create(resources::CERTIFICATE_SIGNING_REQUESTS, request).await.expect("taken");
        }
        let pipeline = world.pipeline.clone().with_authorizer(Arc::new(OneDomain));
        let decide = async |name: &str, part: &str, status: Value| {
            let key = ObjectKey::new(resources::CERTIFICATE_SIGNING_REQUESTS, "", name);
            let target = pipeline.target(&key)?.part(part)?;
            let patch = Patch::merge(json!({"status": status})).expect("a patch");
            let options = WriteOptions::default();
            let bob = User::authenticated("bob", []);
            pipeline.patch(&bob, &target, &patch, &options).await.map(|written| written.object)
        };
        let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let pem = pem::write([vec![0]]);
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, pem);
        let certificate = json!({"certificate": encoded});
        let made = decide("ours", "approval", approved.clone()).await.expect("approved");
        assert_eq!(made["status"]["conditions"][0]["lastUpdateTime"], "2026-11-21T10:00:00Z");
        let made = decide("ours", "status", certificate.clone()).await.expect("signed");
        assert_eq!(made["status"]["certificate"], encoded);
        for (part, status, verb) in
            [("approval", approved, "approve"), ("status", certificate, "sign")]
        {
            let (code, _, message) = error_of(decide("theirs", part, status).await);
            let why =
                format!("user not permitted to {verb} requests with signerName \"example.org/a\"");
            assert_eq!((code, message.ends_with(&why)), (403, true), "{message}");
        }
    });
}

fn certificate(is_ca: IsCa) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = is_ca;
    params.self_signed(&KeyPair::generate().expect("a key")).expect("a certificate").pem()
}

fn anchor() -> String {
    certificate(IsCa::Ca(BasicConstraints::Unconstrained))
}

fn bundle(name: &str, signer: &str, anchors: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": anchors}})
}

#[test]
fn trust_bundle_accepts_only_ca_certificates() {
    block_on(async {
        let world = Fixture::new().await;
        let good = bundle("roots", "", &format!("ours\n{}theirs\n{}", anchor(), anchor()));
        world.create(resources::CLUSTER_TRUST_BUNDLES, good).await.expect("taken");
        let key = ObjectKey::new(resources::CLUSTER_TRUST_BUNDLES, "", "roots");
        for (second, why) in [
            (certificate(IsCa::NoCa), "block 1 is not a CA certificate"),
            (certificate(IsCa::ExplicitNoCa), "block 1 is not a CA certificate"),
            (pem::write([vec![1, 2, 3]]), "block 1 is not an X.509 certificate"),
            (KeyPair::generate().expect("a key").serialize_pem(), "block 1 is not a CERTIFICATE"),
        ] {
            let anchors = format!("{}{second}", anchor());
            let made = world.create(resources::CLUSTER_TRUST_BUNDLES, bundle("b", "", &anchors));
            let changed = world.merge(&key, "", bundle("roots", "", &anchors));
            for (code, _, message) in [error_of(made.await), error_of(changed.await)] {
                let cause = format!("spec.trustBundle: Invalid value: \"<value omitted>\": {why}");
                assert_eq!((code, message.ends_with(&cause)), (422, true), "{message}");
            }
        }
    });
}

#[test]
fn trust_bundle_writes_require_attest_permission() {
    block_on(async {
        let world = Fixture::new().await;
        let pipeline = world.pipeline.clone().with_authorizer(Arc::new(OneDomain));
        let (bob, options) = (User::authenticated("bob", []), WriteOptions::default());
        let all = world.all(&resources::CLUSTER_TRUST_BUNDLES, "");
        let make = async |bundle: Value| pipeline.create(&bob, &all, bundle.into(), &options).await;
        make(bundle("plain", "", &anchor())).await.expect("of no signer");
        make(bundle("example.com:a:1", "example.com/a", &anchor())).await.expect("his signer's");
        let theirs = bundle("example.org:a:1", "example.org/a", &anchor());
        let (code, _, message) = error_of(make(theirs.clone()).await);
        let why = "user not permitted to attest bundles with signerName \"example.org/a\"";
        assert_eq!((code, message.ends_with(why)), (403, true), "{message}");

        world.create(resources::CLUSTER_TRUST_BUNDLES, theirs).await.expect("taken");
        let key = ObjectKey::new(resources::CLUSTER_TRUST_BUNDLES, "", "example.org:a:1");
        let target = pipeline.target(&key).expect("served");
        for (patch, refusal) in [
            (json!({"spec": {"trustBundle": anchor()}}), Some(403)),
            (json!({"spec": {"signerName": null}}), Some(403)),
            (json!({"metadata": {"labels": {"live": "yes"}}}), Some(403)),
            (json!({"metadata": {"finalizers": ["example.com/kept"]}}), None),
        ] {
            let merge = Patch::merge(patch.clone()).expect("a patch");
            let answer = pipeline.patch(&bob, &target, &merge, &options).await;
            assert_eq!(answer.err().map(|status| status.code), refusal, "{patch}");
        }
    });
}

#[test]
fn bundles_are_read_by_service_accounts_and_nodes() {
    block_on(async {
        let world = Fixture::new().await;
        for (name, signer) in [("plain", ""), ("example.com:a:1", "example.com/a")] {
            let bundle = bundle(name, signer, &anchor());
            world.create(resources::CLUSTER_TRUST_BUNDLES, bundle).await.expect("taken");
        }
        let all = world.all(&resources::CLUSTER_TRUST_BUNDLES, "");
        let fields = "spec.signerName=example.com/a".to_owned();
        let chosen = ListOptions { field_selector: fields, ..ListOptions::default() };
        let accounts = ["system:serviceaccounts".to_owned()];
        for (user, found) in [
            (User::authenticated("system:serviceaccount:default:a", accounts), Ok(1)),
            (User::node("n1", None), Ok(1)),
            (User::authenticated("bob", []), Err(403)),
        ] {
            let listed = world.pipeline.list(&user, &all, &chosen).await;
            assert_eq!(listed.map(|it| it.items.len()).map_err(|it| it.code), found, "{user:?}");
            let (new, options) = (bundle("more", "", &anchor()), WriteOptions::default());
            let made = world.pipeline.create(&user, &all, new.into(), &options).await;
            assert_eq!(error_of(made).0, 403, "{user:?}");
        }
        let prefix = ObjectKey::prefix(&resources::CLUSTER_TRUST_BUNDLES, None);
        let feeds = NodeWatches::new(&world.pipeline);
        let mut feed = feeds.open("n1", NodeDetail::Digests).await.expect("a feed");
        let whole = feed.next(std::future::pending()).await.expect("the whole");
        let bundles = whole.pieces.iter().flat_map(BatchPart::changes).filter(
            |it| matches!(it, podium_store::CacheChange::Put(it) if it.key.starts_with(&prefix)),
        );
        assert_eq!(bundles.count(), 2);
    });
}

#[test]
fn pod_keeps_an_empty_trust_bundle_selector() {
    block_on(async {
        let world = Fixture::new().await;
        let source = json!({"signerName": "example.com/a", "labelSelector": {}, "path": "roots"});
        let sources = json!([{"clusterTrustBundle": source}]);
        let mut pod = pod("p");
        pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": sources}}]);
        world.create(resources::PODS, pod).await.expect("taken");
        let stored = world.get(&pod_key("p")).await.expect("there");
        assert_eq!(stored["spec"]["volumes"][0]["projected"]["sources"], sources);
    });
}
