//! The webhooks' certificate. The leader makes a new one of a new authority all the time: first the API is told to trust that beside
//! the last two, then all replicas find it in the Secret.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::api::Patch;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{NAME, NAMESPACE, as_itself, manifests};

const LIFE: Duration = Duration::from_secs(20);
const END: &str = "-----END CERTIFICATE-----\n";

pub async fn renew(client: Client, stored: &str) {
    loop {
        match renew_once(&client, stored).await {
            Ok(()) => tokio::time::sleep(LIFE).await,
            Err(error) => {
                println!("no new certificate: {error:#}");
                tokio::time::sleep(LIFE / 10).await;
            }
        }
    }
}

async fn renew_once(client: &Client, stored: &str) -> anyhow::Result<()> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let before = secrets.get_opt(NAME).await?;
    let trusted = before.as_ref().and_then(|it| text(it, "ca.crt")).unwrap_or_default();
    let count: u32 = before.as_ref().and_then(|it| text(it, "count")?.parse().ok()).unwrap_or(0);

    let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, format!("{NAME} {count}"));
    let authority = params.self_signed(&key)?.pem();
    let (issuer, key) = (Issuer::new(params, key), KeyPair::generate()?);
    let leaf =
        CertificateParams::new([format!("{NAME}.{NAMESPACE}.svc")])?.signed_by(&key, &issuer)?;

    let bundle = authority + &trusted.split_inclusive(END).take(2).collect::<String>();
    manifests::apply(client, stored, &bundle).await?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": NAME},
        "stringData": {
            "ca.crt": bundle, "tls.crt": leaf.pem(), "tls.key": key.serialize_pem(), "count": (count + 1).to_string(),
        },
    });
    secrets.patch(NAME, &as_itself(), &Patch::Apply(secret)).await?;
    Ok(())
}

/// What is in the Secret, once there is one.
pub fn follow(client: Client) -> watch::Receiver<Option<TlsAcceptor>> {
    let (tell, told) = watch::channel(None);
    let only = watcher::Config::default().fields(&format!("metadata.name={NAME}")).timeout(15);
    let secrets = watcher(Api::<Secret>::namespaced(client, NAMESPACE), only).default_backoff();
    tokio::spawn(secrets.applied_objects().for_each(move |secret| {
        match secret.map_err(anyhow::Error::from).and_then(|secret| acceptor(&secret)) {
            Ok(acceptor) => drop(tell.send_replace(Some(acceptor))),
            Err(error) => println!("the Secret: {error:#}"),
        }
        std::future::ready(())
    }));
    told
}

fn acceptor(secret: &Secret) -> anyhow::Result<TlsAcceptor> {
    let pem = |name| text(secret, name).map(str::as_bytes).context(name);
    let chain = vec![CertificateDer::from_pem_slice(pem("tls.crt")?)?];
    let key = PrivateKeyDer::from_pem_slice(pem("tls.key")?)?;
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config).into())
}

fn text<'a>(secret: &'a Secret, name: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok()
}
