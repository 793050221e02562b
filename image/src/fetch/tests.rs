//! Tests of the archive client against an HTTP server on loopback. The fixtures are real files of the suite
//! `bookworm-security`.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use super::apt_config::AptConfig;
use super::*;

const IN_RELEASE: &str = include_str!("fixtures/InRelease");
const PACKAGES: &[u8] = include_bytes!("fixtures/Packages.xz");
const DIRECTORY: &str = "non-free-firmware/binary-amd64";
const SECURITY_PATH: &str = "/debian-security/pool/updates/a%2b1%7e2.deb";

/// Answers each request with the first unused response for its path, or with 404. Returns the server's URL.
fn serve(responses: &[(&str, u16, &[u8])]) -> String {
    let mut responses: Vec<_> = responses
        .iter()
        .map(|(path, status, body)| (path.to_string(), *status, body.to_vec()))
        .collect();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let found = responses.iter().position(|it| head[0].split(' ').nth(1) == Some(&it.0));
            let (_, status, body) =
                found.map_or((String::new(), 404, Vec::new()), |at| responses.remove(at));
            let head = format!(
                "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    url
}

/// A client whose mirror and snapshot archive are below `server`, and its cache.
fn client(server: &str, apt: AptConfig) -> (Archive, tempfile::TempDir) {
    let snapshot = |name: &str| name.ends_with("SNAPSHOT").then(|| server.to_owned());
    let mirrors = Mirrors::select(Some(&format!("{server}/debian")), snapshot, apt).expect("URLs");
    let cache = tempfile::tempdir().expect("a directory");
    (Archive::new(mirrors, cache.path()), cache)
}

fn input() -> Input {
    Input {
        package: "ca-certificates".into(),
        version: "1".into(),
        sha256: sha256_hex(b"deb"),
        size_bytes: 3,
        path: "pool/updates/a+1~2.deb".into(),
        sha1: "ab".into(),
    }
}

/// Fetches [`input`], with an index that lists a package file with these contents at this path.
fn fetch(server: &str, (contents, path): (&[u8], &str)) -> Result<Vec<u8>> {
    let (mut archive, _cache) = client(server, AptConfig::default());
    let sha256 = sha256_hex(contents);
    let stanza = format!(
        "Package: ca-certificates\nVersion: 2\nFilename: {path}\nSize: 3\nSHA256: {sha256}"
    );
    archive.indexes.entry(IndexKey::for_role(Role::Certificates)).or_default().add(&stanza);
    archive.locked(Role::Certificates, &input())
}

#[test]
fn package_is_retried_then_cached_and_a_corrupt_cache_is_replaced() {
    let server = serve(&[
        (SECURITY_PATH, 503, b""),
        (SECURITY_PATH, 200, b"deb"),
        ("/file/ab", 200, b"deb"),
    ]);
    let (mut archive, cache) = client(&server, AptConfig::default());
    assert_eq!(archive.locked(Role::Certificates, &input()).expect("from the mirror"), b"deb");
    fs::write(cache.path().join(format!("{}.deb", input().sha256)), "bad").expect("written");
    assert_eq!(archive.locked(Role::Certificates, &input()).expect("from the snapshot"), b"deb");
    assert_eq!(archive.locked(Role::Certificates, &input()).expect("from the cache"), b"deb");
}

#[test]
fn package_that_moved_to_the_main_archive_is_found() {
    let server = serve(&[("/debian/pool/main/a.deb", 200, b"deb")]);
    assert_eq!(fetch(&server, (b"deb", "pool/main/a.deb")).expect("found"), b"deb");
}

#[test]
fn only_a_higher_version_is_an_update() {
    let (mut archive, _cache) = client(&serve(&[]), AptConfig::default());
    let index = archive.indexes.entry(IndexKey::for_role(Role::Certificates)).or_default();
    index.add("Package: ca-certificates\nVersion: 1.10");
    for (version, expected) in [("1.9", Some("1.10")), ("1.10", None), ("1.11", None)] {
        let locked = Input { version: version.into(), ..input() };
        let update = archive.find_update(Role::Certificates, &locked).expect("listed");
        assert_eq!(update.map(|newer| newer.version).as_deref(), expected);
    }
}

#[test]
fn package_is_gone_only_if_the_index_omits_it() {
    let error = fetch(&serve(&[]), (b"new", "pool/main/b.deb")).unwrap_err();
    let expected = "ca-certificates 1 is no longer in the Debian archive; the newest of its series is ca-certificates 2";
    assert!(error.is::<Gone>() && error.to_string().contains(expected), "{error}");

    for (status, body, cause) in [
        (403, "", "a+1~2.deb: HTTP 403 Forbidden"),
        (200, "bad", "a+1~2.deb: the file has SHA-256 2f05d4b6"),
        (200, "long", "a+1~2.deb: the file is larger than the expected 3 bytes"),
    ] {
        let server = serve(&[(SECURITY_PATH, status, body.as_bytes())]);
        let error = fetch(&server, (b"deb", &input().path)).unwrap_err();
        assert!(!error.is::<Gone>() && error.to_string().contains(cause), "{error}");
        assert!(error.to_string().contains("/file/ab: HTTP 404 Not Found"), "{error}");
    }
}

#[test]
fn unreachable_server_is_reported_without_credentials() {
    // The socket reserves a port and does not listen.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("an address");
    let (mut archive, _cache) =
        client(&format!("http://me:secret@{address}"), AptConfig::default());
    let error = archive.locked(Role::Certificates, &input()).unwrap_err();
    let message = format!("{error:#}");
    let expected = format!("http://{address}/file/ab: cannot connect: Connection refused");
    assert!(!error.is::<Gone>() && message.contains(&expected), "{message}");
    assert!(!message.contains("secret"), "{message}");
}

#[test]
fn index_must_have_the_hash_that_debian_signed() {
    let read = |packages: &[u8]| {
        let suite = "/debian-security/dists/bookworm-security";
        let server = serve(&[
            (&format!("{suite}/InRelease"), 200, IN_RELEASE.as_bytes()),
            (&format!("{suite}/{DIRECTORY}/Packages.xz"), 200, packages),
        ]);
        let apt = AptConfig { ignores_expiry: true, ..AptConfig::default() };
        let (mut archive, _cache) = client(&server, apt);
        archive.packages_file("bookworm-security", DIRECTORY)
    };
    let mut index = Index::default();
    index.add(&read(PACKAGES).expect("authentic"));
    assert_eq!(index.newest("intel-microcode").expect("listed").version, "3.20250812.1~deb12u1");
    let forged = liblzma::encode_all(&b"Package: a"[..], 1).expect("compressed");
    let message = read(&forged).unwrap_err().to_string();
    assert!(message.contains("Packages.xz: the file has SHA-256"), "{message}");
}

#[test]
fn release_must_be_signed_current_and_for_the_suite() {
    let verify = |text: &str, suite, now: &str| {
        Release::verify(text.as_bytes(), suite, now.parse().ok()).map_err(|it| it.to_string())
    };
    let (suite, valid, late) =
        ("bookworm-security", "2027-01-02T17:43:45Z", "2027-01-02T17:43:46Z");
    verify(IN_RELEASE, suite, valid).expect("authentic");
    assert!(verify(IN_RELEASE, suite, late).unwrap_err().contains("expired on Sat, 02 Jan 2027"));
    assert!(verify(IN_RELEASE, "bookworm", valid).unwrap_err().contains("expected bookworm"));
    let unsigned = "Codename: bookworm-security\nSHA256:\n 00 1 x\n";
    for forged in [&IN_RELEASE.replace("02 Jan 2027", "09 Jan 2027"), unsigned] {
        assert!(verify(forged, suite, valid).unwrap_err().contains("no valid signature"));
    }
    for extended in [format!("{unsigned}\n{IN_RELEASE}"), format!("{IN_RELEASE}{unsigned}")] {
        assert!(!verify(&extended, suite, valid).is_ok_and(|it| it.file("x").is_ok()));
    }
}
