//! Check of Podium's protobuf encoder: kube-apiserver must read the same object from it as from the JSON.

use podium_types::kinds;
use podium_types::schema::{protobuf_envelope, write_protobuf};
use serde_json::Value;

use crate::case::Case;
use crate::client::{Client, Response};
use crate::compare::{self, Aspect};

#[derive(Default)]
pub(crate) struct EncoderCheck {
    checked: usize,
    failures: Vec<String>,
}

impl EncoderCheck {
    /// Sends a case's first request in both encodings, if it is a dry run that the reference accepts.
    pub(crate) async fn add(&mut self, reference: &Client, case: &Case) {
        let request = &case.requests[0];
        let object: Value = request.body.parse().unwrap_or_default();
        let mut kinds = kinds::served().iter().map(|it| &it.kind);
        let kind =
            kinds.find(|it| object["kind"] == *it.name && object["apiVersion"] == it.api_version());
        // The reference lists the rules in a SelfSubjectRulesReview in random order.
        let kind = kind.filter(|it| it.name != "SelfSubjectRulesReview");
        let Some(kind) = kind.filter(|_| request.label.starts_with("create ")) else { return };
        let expected = reference.send("POST", &request.path, request.body.clone()).await;
        let Some(expected) = expected.ok().filter(Response::is_success) else { return };
        let message = write_protobuf(kind, request.body.as_bytes()).expect(&case.name);
        let body =
            [protobuf_envelope(kind.api_version(), &kind.name, message.len()), message].concat();
        let actual = reference.send("PROTOBUF", &request.path, body).await.expect("a response");
        self.checked += 1;
        let mut mismatches = compare::responses(&expected, &actual);
        // Protobuf cannot distinguish an empty list from an absent one, so only the JSON request can own the field.
        mismatches.retain(|it| it.aspect != Aspect::ManagedFields || request.label != "create []");
        for mismatch in mismatches {
            self.failures.push(format!("{}, {}: {}", case.name, request.label, mismatch.detail));
        }
    }

    pub(crate) fn assert_agreement(&self) {
        println!("protobuf: {} objects, {} differences", self.checked, self.failures.len());
        assert!(self.checked > 0 || crate::setting("ONLY").is_some(), "no object was checked");
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }
}
