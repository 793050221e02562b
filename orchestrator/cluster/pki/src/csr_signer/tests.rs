use podium_api::authentication::client_certificate::{AdminKey, user_of};
use podium_api::authentication::person::PEOPLE;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::patch::Patch;
use podium_api::pipeline::{Config, ReadOptions, WriteOptions};
use podium_api::{Status, Target};
use podium_store::{EphemeralStore, StoreHandle as _};
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::*;

/// An OpenSSL-generated CSR for jane in the groups dev and ops.
const JANE: &str = include_str!("jane.csr");

struct Cluster {
    store: EphemeralStore,
    signer: Signer,
}

impl Cluster {
    async fn new() -> Self {
        let store = EphemeralStore::default();
        let authority = Arc::new(CertificateAuthority::obtain(&store).await.expect("an authority"));
        let clock = Arc::new(SystemClock::default());
        let api = Arc::new(store.clone());
        let pipeline = Pipeline::new(api, clock, Arc::new(SystemIds), Config::default());
        Self { store, signer: Signer { pipeline, authority } }
    }

    fn target<'a>(&self, name: &'a str) -> Target<'a> {
        let names = &resources::CERTIFICATE_SIGNING_REQUESTS;
        Target { name, ..self.signer.pipeline.collection(names, "").expect("served") }
    }

    async fn request(&self, signer: &str, pem: &str, usages: &[&str]) -> Result<(), Status> {
        let spec = json!({"request": STANDARD.encode(pem), "signerName": signer, "usages": usages, "username": "root"});
        let object = json!({"metadata": {"name": "jane"}, "spec": spec});
        let user = User::authenticated("jane", []);
        let user = User { groups: User::admin().groups, ..user };
        let options = WriteOptions::default();
        let (target, pipeline) = (self.target(""), &self.signer.pipeline);
        pipeline.create(&user, &target, object.into(), &options).await.map(drop)
    }

    /// Approves the request, runs the signer and returns the resulting object.
    async fn approve(&self) -> Value {
        let approved = json!({"type": APPROVED, "status": "True", "reason": "ByHand"});
        let patch = Patch::merge(json!({"status": {"conditions": [approved]}})).expect("a patch");
        let target = self.target("jane").part("approval").expect("a part");
        let (pipeline, options) = (&self.signer.pipeline, WriteOptions::default());
        pipeline.patch(&User::admin(), &target, &patch, &options).await.expect("approved");
        let prefix = ObjectKey::prefix(&resources::CERTIFICATE_SIGNING_REQUESTS, None);
        let records = self.store.local().range(&prefix).cloned().collect();
        assert!(self.signer.reconcile_all(&InformerEvent::All(records)).await);
        let (user, target) = (User::admin(), self.target("jane"));
        let read = pipeline.get(&user, &target, &ReadOptions::default()).await;
        read.expect("there").value()
    }
}

/// Generates a key and returns a CSR for it, with this name and group.
fn request_of(name: &str, group: &str) -> String {
    let mut wanted = CertificateParams::default();
    wanted.distinguished_name.push(DnType::CommonName, name);
    wanted.distinguished_name.push(DnType::OrganizationName, group);
    let key = KeyPair::generate().expect("a key");
    wanted.serialize_request(&key).expect("a request").pem().expect("a text")
}

#[tokio::test]
async fn approved_csr_is_signed_by_cluster_ca() {
    let cluster = Cluster::new().await;
    let usages = ["client auth", "digital signature"];
    cluster.request(CLIENT_SIGNER, JANE, &usages).await.expect("taken");
    let object = cluster.approve().await;
    assert_eq!(object["spec"]["username"], "jane", "who asks says nothing about that");
    let condition = &object["status"]["conditions"][0];
    assert_eq!(
        (&condition["type"], condition["lastUpdateTime"].is_string()),
        (&json!(APPROVED), true)
    );
    let text = object::str_at(&object, &["status", "certificate"]).expect("a certificate");
    let der = CertificateDer::from_pem_slice(&STANDARD.decode(text).expect("base64")).expect("PEM");
    let user = user_of(Some(std::slice::from_ref(&der)), &AdminKey(vec![1]));
    assert_eq!(user, User::authenticated("jane", ["dev".to_owned(), "ops".to_owned()]));

    let (_, certificate) = X509Certificate::from_der(&der).expect("a certificate");
    let authority = cluster.signer.authority.der().expect("a certificate");
    let (_, issuer) = X509Certificate::from_der(&authority).expect("a certificate");
    assert!(certificate.verify_signature(Some(issuer.public_key())).is_ok());
    assert_eq!(certificate.issuer().as_raw(), issuer.subject().as_raw());
    assert!(!certificate.is_ca());
    let usage = certificate.extended_key_usage().expect("readable").expect("there").value;
    assert!(usage.client_auth && !usage.server_auth && !usage.any);
    let usage = certificate.key_usage().expect("readable").expect("there").value;
    assert!(usage.digital_signature() && !usage.key_encipherment());
    let left = certificate.validity().not_after.to_datetime() - OffsetDateTime::now_utc();
    assert!(left > CLIENT_LIFETIME - time::Duration::HOUR && left <= CLIENT_LIFETIME, "{left}");
    // Verify the certificate as the API server does.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = authentication::client_certificate::ClientVerifier::new(
        authority,
        AdminKey(vec![1]),
        provider,
    );
    let now = rustls::pki_types::UnixTime::now();
    let verifier = verifier.expect("a verifier");
    rustls::server::danger::ClientCertVerifier::verify_client_cert(&*verifier, &der, &[], now)
        .expect("a client of the API");
}

#[tokio::test]
async fn csr_cannot_grant_node_or_admin_identity() {
    let usages = ["client auth"];
    let masters = request_of("jane", authentication::MASTERS);
    let refused = Cluster::new().await.request(CLIENT_SIGNER, &masters, &usages).await;
    assert_eq!(refused.expect_err("it is not even taken").code, 403);
    for (signer, group, why) in [
        (
            CLIENT_SIGNER,
            authentication::NODES,
            "the group system:nodes is reserved and cannot be granted through a certificate request",
        ),
        (
            CLIENT_SIGNER,
            authentication::INTERNAL,
            "the group podium:internal is reserved and cannot be granted through a certificate request",
        ),
        (
            CLIENT_SIGNER,
            PEOPLE,
            "the group podium:people is reserved and cannot be granted through a certificate request",
        ),
        (
            NODE_SIGNERS[0],
            authentication::NODES,
            "kubelet signers are not supported: Podium nodes obtain certificates with their identity keys",
        ),
        (
            NODE_SIGNERS[1],
            authentication::NODES,
            "kubelet signers are not supported: Podium nodes obtain certificates with their identity keys",
        ),
    ] {
        let cluster = Cluster::new().await;
        cluster
            .request(signer, &request_of("system:node:n1", group), &usages)
            .await
            .expect("taken");
        let object = cluster.approve().await;
        assert_eq!(object["status"]["certificate"], Value::Null);
        let failed = &object["status"]["conditions"][1];
        assert_eq!(failed["type"], FAILED);
        assert!(failed["message"].as_str().is_some_and(|it| it.starts_with(why)), "{failed}");
    }
}

#[tokio::test]
async fn csr_for_another_signer_is_ignored() {
    let cluster = Cluster::new().await;
    cluster.request("example.com/signer", JANE, &["server auth"]).await.expect("taken");
    let object = cluster.approve().await;
    assert_eq!(object["status"]["conditions"].as_array().map(Vec::len), Some(1));
    let cluster = Cluster::new().await;
    cluster.request(CLIENT_SIGNER, JANE, &["client auth", "server auth"]).await.expect("taken");
    let object = cluster.approve().await;
    let message = &object["status"]["conditions"][1]["message"];
    assert_eq!(message, "invalid usage for client certificate: server auth");
    let forged = JANE.replace("MSQ8s3Az", "MSQ9s3Az");
    let refused = Cluster::new().await.request(CLIENT_SIGNER, &forged, &["client auth"]).await;
    assert_eq!(refused.expect_err("it is no request").code, 422);
}
