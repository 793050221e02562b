//! Keep-alive HTTPS client for gateway tests, and the `shop.example.org` application that it requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use super::{Rig, WAIT_TIMEOUT};

const HOST: &str = "shop.example.org";

/// Manifests in the namespace `gateway`: an Ingress whose pod on n2 responds with `first`, and the pod `inspector`, which can see and kill
/// n2's processes.
pub const SHOP: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: gateway}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop, namespace: gateway}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      nodeName: n2
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [sh, -c, 'mkdir -p /www && echo $WORD > /www/index.html && exec httpd -f -h /www']
        env: [{name: WORD, value: first}]
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, failureThreshold: 30}
---
apiVersion: v1
kind: Pod
metadata: {name: inspector, namespace: gateway}
spec:
  nodeName: n2
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], securityContext: {privileged: true}}
---
apiVersion: v1
kind: Service
metadata: {name: shop, namespace: gateway}
spec: {selector: {app: shop}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop, namespace: gateway}
spec:
  tls: [{hosts: [shop.example.org], secretName: shop}]
  rules:
  - host: shop.example.org
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}
";

/// A keep-alive TLS connection to the gateway.
pub struct GatewayClient(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Rig {
    /// Issues a new certificate for [`SHOP`].
    pub fn certify_shop(&self) -> anyhow::Result<CertificateDer<'static>> {
        self.certify_shop_in("gateway")
    }

    /// Stores a new certificate for the shop's host in the Secret `shop` of a namespace.
    pub fn certify_shop_in(&self, namespace: &str) -> anyhow::Result<CertificateDer<'static>> {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": "shop", "namespace": namespace},
            "stringData": {"tls.crt": made.cert.pem(), "tls.key": made.signing_key.serialize_pem()},
        });
        self.apply(&secret.to_string())?;
        Ok(made.cert.der().clone())
    }

    /// Runs a script in n2's PID namespace. `$gateway` is the gateway's PID, if it is running.
    pub fn inspect(&self, script: &str) -> anyhow::Result<String> {
        let find = "gateway=$(grep -ls '^Uid:.65480' /proc/[0-9]*/status | cut -d/ -f3)";
        self.shell("gateway", "inspector", &format!("{find}; {script}"))
    }

    /// Waits until a machine serves the application with this certificate.
    pub fn visit(
        &mut self,
        machine: u16,
        shown: &CertificateDer<'static>,
    ) -> anyhow::Result<GatewayClient> {
        let outside = self.forward_port(machine, 443)?;
        self.until("the shop, with its certificate", |_| {
            let mut visitor = GatewayClient::connect(outside, shown, WAIT_TIMEOUT)?;
            visitor.ask().map(|_| Some(visitor))
        })
    }
}

impl GatewayClient {
    /// Connects to a gateway, and trusts only this certificate.
    pub fn connect(
        gateway: SocketAddr,
        certificate: &CertificateDer<'static>,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let config =
            ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let stream = TcpStream::connect(gateway)?;
        stream.set_read_timeout(Some(timeout))?;
        let tls = ClientConnection::new(config.with_no_client_auth().into(), HOST.try_into()?)?;
        Ok(Self(BufReader::new(StreamOwned::new(tls, stream))))
    }

    /// Sends a request and returns the body. Fails unless the status is 200.
    pub fn ask(&mut self) -> anyhow::Result<String> {
        self.0.get_mut().write_all(format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head)? > 0, "the gateway closed the connection");
        }
        ensure!(head.starts_with("HTTP/1.1 200 "), "unexpected gateway response: {head}");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.context("no length")?.parse()?];
        self.0.read_exact(&mut body)?;
        Ok(String::from_utf8(body)?.trim().to_owned())
    }
}
