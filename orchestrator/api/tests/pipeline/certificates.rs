//! Requests for certificates: who may decide on them.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_api::auth::{Attributes, Authorizer, Decision, Subject};
use podium_store::View;

use super::*;

/// What `openssl req -new -subj /CN=jane/O=dev/O=ops` makes, in base64.
const REQUEST: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlJQkVEQ0J0d0lCQURBck1RMHdDd1lEVlFRRERBUnFZVzVsTVF3d0NnWURWUVFLREFOa1pYWXhEREFLQmdOVgpCQW9NQTI5d2N6QlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQUJNcUpCUGhvK2dvRFUwWUVrQXVyCnRkdUhiR3c4d0IzOE9hanZxVEJUNVhtMFNVcDhDU1BJWXQ4RzNJR2RKN2NPM280L0ErOXFHNmxOM0VGSjlFYkcKT3h1Z0tqQW9CZ2txaGtpRzl3MEJDUTR4R3pBWk1CY0dBMVVkRVFRUU1BNkNER3BoYm1VdVpYaGhiWEJzWlRBSwpCZ2dxaGtqT1BRUURBZ05JQURCRkFpQkg4L2VtQzd6NFB3R2dxUFBVa1RCbDZLNU10NlhNT3JSYlJ4emRTZHRhCkxnSWhBSUV6d2JjTUxpS1R5Zk5Tc1pxWE9SUk8zOFJuWDh4ZDJVbzRNU1E4czNBegotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";

/// Lets everybody do everything, but speak for the signers of one domain only.
struct OneDomain;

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
fn only_who_may_speak_for_a_signer_decides_on_its_requests() {
    block_on(async {
        let world = World::new().await;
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
        let certificate = json!({"certificate": "AAAA"});
        let made = decide("ours", "approval", approved.clone()).await.expect("approved");
        assert_eq!(made["status"]["conditions"][0]["lastUpdateTime"], "2026-11-21T10:00:00Z");
        let made = decide("ours", "status", certificate.clone()).await.expect("signed");
        assert_eq!(made["status"]["certificate"], "AAAA");
        for (part, status, verb) in
            [("approval", approved, "approve"), ("status", certificate, "sign")]
        {
            let (code, _, message) = told_of(decide("theirs", part, status).await);
            let why =
                format!("user not permitted to {verb} requests with signerName \"example.org/a\"");
            assert_eq!((code, message.ends_with(&why)), (403, true), "{message}");
        }
    });
}
