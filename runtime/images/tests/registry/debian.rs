//! Tests against Debian's docker-registry, with OpenSSL certificates and an image built by umoci and pushed by skopeo.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use podium_images::{ArchiveUpload, Config, Mirror, Registry, save};

use crate::{Machine, amd64, refused};

/// Kills its process when dropped.
struct ProcessGuard(Child);

impl Drop for ProcessGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run(folder: &Path, command: &str) {
    let mut words = command.split_whitespace();
    let output =
        Command::new(words.next().unwrap()).args(words).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Builds an image with one file of a specific owner, in the OCI layout `layout`.
fn make_image(folder: &Path) {
    run(folder, "umoci init --layout layout");
    run(folder, "umoci new --image layout:app");
    run(folder, "umoci unpack --image layout:app bundle");
    fs::create_dir_all(folder.join("bundle/rootfs/srv")).unwrap();
    fs::write(folder.join("bundle/rootfs/srv/hello"), "hello from Debian\n").unwrap();
    std::os::unix::fs::chown(folder.join("bundle/rootfs/srv/hello"), Some(1234), Some(2345))
        .unwrap();
    run(folder, "umoci repack --image layout:app bundle");
    run(
        folder,
        "umoci config --image layout:app --config.entrypoint /srv/hello --config.user 1234",
    );
}

/// Generates a self-signed certificate as the registry's manual describes, which gives it `CA:TRUE`.
fn self_signed(folder: &Path) -> String {
    run(
        folder,
        "openssl req -newkey rsa:2048 -nodes -keyout key.pem -x509 -subj /CN=registry -addext subjectAltName=IP:127.0.0.1 -out cert.pem",
    );
    fs::read_to_string(folder.join("cert.pem")).unwrap()
}

/// Starts a registry that holds `team/app:1`, with TLS if the directory has a `cert.pem`. Returns its host and port.
fn start_registry(folder: &Path) -> (ProcessGuard, String) {
    make_image(folder);
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let has_tls = folder.join("cert.pem").exists();
    let tls = if has_tls { ", tls: { certificate: cert.pem, key: key.pem }" } else { "" };
    let config = format!(
        "version: 0.1\nlog: {{ level: error }}\nstorage: {{ filesystem: {{ rootdirectory: {root}/data }} }}\n\
         http: {{ addr: 127.0.0.1:{port}{tls} }}\n",
        root = folder.display()
    );
    fs::write(folder.join("config.yml"), config).unwrap();
    // Installing the package would start a service on the host.
    let cache = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.podium/cache");
    let package =
        podium_local_cluster::debian::unpack(&cache, "docker-registry", &["docker-registry"])
            .unwrap();
    let child = Command::new(package.join("usr/bin/docker-registry"))
        .args(["serve", "config.yml"])
        .current_dir(folder)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let (running, host) = (ProcessGuard(child), format!("127.0.0.1:{port}"));
    wait_for_port(port);
    run(
        folder,
        &format!("skopeo copy --dest-tls-verify=false oci:layout:app docker://{host}/team/app:1"),
    );
    (running, host)
}

fn wait_for_port(port: u16) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(Instant::now() < deadline, "docker-registry does not listen");
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn umoci_image_pulls_from_docker_registry() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Some(self_signed(folder.path()));
    let (registry, host) = start_registry(folder.path());
    let machine =
        Machine::with(|_| {}, Mirror { url: format!("https://{host}"), ca, ..Mirror::default() });
    let image = machine.pull("k8s.gcr.io/team/app:1").await.unwrap();
    drop(registry);
    assert_eq!(image.defaults.entrypoint, ["/srv/hello"]);
    assert_eq!(image.defaults.user, "1234");
    let hello = image.layers[0].join("srv/hello");
    assert_eq!(fs::read_to_string(&hello).unwrap(), "hello from Debian\n");
    let metadata = fs::metadata(&hello).unwrap();
    use std::os::unix::fs::MetadataExt as _;
    assert_eq!((metadata.uid(), metadata.gid()), (1234, 2345));
}

fn machine_for(host: &str, change: impl FnOnce(&mut Registry)) -> Machine {
    Machine::with(|it| change(it.registries.entry(host.to_owned()).or_default()), Mirror::default())
}

#[tokio::test]
async fn self_signed_registry_needs_its_certificate_or_skip_verify() {
    let folder = tempfile::tempdir().unwrap();
    let pem = self_signed(folder.path());
    let (_registry, host) = start_registry(folder.path());
    let name = format!("{host}/team/app:1");
    let error = refused(machine_for("other.test", |it| it.skip_verify = true).pull(&name).await);
    assert!(error.ends_with("certificate signed by unknown authority"), "{error}");
    let error = refused(machine_for(&host, |it| it.plain_http = true).pull(&name).await);
    assert!(error.ends_with("HTTP request to an HTTPS server"), "{error}");
    machine_for(&host, |it| it.skip_verify = true).pull(&name).await.unwrap();
    machine_for(&host, |it| it.ca = Some(pem.clone())).pull(&name).await.unwrap();
    let machine = Machine::with(|it| it.certificates = pem, Mirror::default());
    machine.pull(&name).await.unwrap();
    let error = refused(machine.pull(&name.replace("127.0.0.1", "localhost")).await);
    assert!(error.contains("certificate not valid for name"), "{error}");
}

#[tokio::test]
async fn skip_verify_accepts_a_certificate_without_extensions() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), "openssl req -newkey rsa:2048 -nodes -keyout key.pem -subj /CN=x -out csr");
    run(folder.path(), "openssl x509 -req -in csr -signkey key.pem -out cert.pem");
    let (_registry, host) = start_registry(folder.path());
    let mirror = Mirror { url: format!("https://{host}"), skip_verify: true, ..Mirror::default() };
    Machine::with(|_| {}, mirror).pull("k8s.gcr.io/team/app:1").await.unwrap();
}

#[tokio::test]
async fn plain_http_must_be_enabled_for_the_registry() {
    let folder = tempfile::tempdir().unwrap();
    let (_registry, host) = start_registry(folder.path());
    let name = format!("{host}/team/app:1");
    let error = refused(machine_for(&host, |it| it.skip_verify = true).pull(&name).await);
    assert!(error.ends_with("HTTP response to HTTPS client"), "{error}");
    machine_for(&host, |it| it.plain_http = true).pull(&name).await.unwrap();
    let project = Mirror { url: format!("http://{host}/v2/team"), ..Mirror::default() };
    Machine::with(|_| {}, project).pull("k8s.gcr.io/app:1").await.unwrap();
}

#[tokio::test]
async fn loopback_registry_without_settings_may_use_plain_http() {
    let folder = tempfile::tempdir().unwrap();
    let (_registry, host) = start_registry(folder.path());
    let name = format!("{host}/team/app:1").replace("127.0.0.1", "localhost");
    let image = Machine::with(|_| {}, Mirror::default()).pull(&name).await.unwrap();
    assert_eq!(image.defaults.entrypoint, ["/srv/hello"]);
}

#[tokio::test]
async fn saved_archive_loads_and_skopeo_reads_it() {
    let folder = tempfile::tempdir().unwrap();
    let (_registry, host) = start_registry(folder.path());
    let (name, path) = (format!("{host}/team/app:1").parse().unwrap(), folder.path().join("a.tar"));
    let digest = save(&Config::default(), &name, &amd64(), &[], &path).await.unwrap();
    run(folder.path(), "skopeo copy oci-archive:a.tar dir:copy");
    let archive = fs::read(path).unwrap();
    let offer = ArchiveUpload { bytes: archive.len() as u64, name: None, platform: amd64() };
    let machine = Machine::with(|it| it.limits.free_percent = 0, Mirror::default());
    machine.images.load(offer, futures::stream::iter([Ok(archive.into())])).await.unwrap();
    assert_eq!(machine.images.get(&name).unwrap().digest, digest);
}
