//! Sends generated requests over generated rules to the gateway and to nginx, configured as ingress-nginx would.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Duration;

use crate::fixture::{Fixture, with_timeout};
use crate::ingresses::{annotated, path, with_paths};

const REQUESTS_PER_SEED: usize = 100;
const SEGMENTS: [&str; 10] = ["a", "ab", "A", "k", "büro", "my files", "@x", "k=v,1", "a.b", "x:y"];
const PATTERNS: [&str; 12] = [
    "(.*)",
    "(/|$)(.*)",
    "$",
    "/[^/]+:y",
    "/.$",
    "/..$",
    "/(a|ab)",
    "/.+/k",
    "|/k",
    "?",
    "/[a-z]+$",
    ".",
];
const SEPARATORS: [&str; 12] = [
    "//",
    "%2F",
    "%2f",
    "/./",
    "/x/../",
    "/%2e/",
    "/x%2Fy/../",
    "/x//%2E%2e/",
    "%5C",
    ";p/",
    "%252F",
    "%2F%2F",
];
const ENDINGS: [&str; 14] = [
    "/",
    "b",
    "%0A",
    "%0Ax",
    "%FF",
    "/%C3%BC",
    "/%E2%84%AA",
    "%3F",
    "%23",
    ";p",
    "?a=/k",
    "/.",
    "/..",
    "%20",
];

struct Random(u64);

impl Random {
    fn pick(&mut self, count: usize) -> usize {
        self.0 = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.0);
        self.0 as usize % count
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.pick(choices.len())]
    }
}

#[derive(Debug)]
struct Rule {
    path: String,
    kind: &'static str,
    is_regex: bool,
    /// An annotation that refuses the test's requests. The gateway cannot apply the snippet, and closes its path.
    refusal: Option<&'static str>,
}

fn generate_rule(random: &mut Random, segments: &[&str], allows_regex: bool) -> Rule {
    let parts: Vec<&str> = (0..random.pick(3)).map(|_| random.choose(segments)).collect();
    let is_regex = allows_regex && random.pick(3) == 0;
    let ending = if is_regex { random.choose(&PATTERNS) } else { random.choose(&["", "", "/"]) };
    let allowlist = Some("whitelist-source-range: 192.0.2.1");
    Rule {
        path: format!("/{}{ending}", parts.join("/")).replace("//", "/"),
        kind: random.choose(&["Exact", "Prefix", "ImplementationSpecific"]),
        is_regex,
        refusal: random.choose(&[
            None,
            None,
            None,
            None,
            allowlist,
            allowlist,
            Some("configuration-snippet: 'deny all;'"),
        ]),
    }
}

fn generate_request(random: &mut Random, segments: &[&str]) -> String {
    let mut request = "/".to_owned();
    for index in 0..random.pick(4) {
        if random.pick(5) == 0 {
            request += random.choose(&SEPARATORS);
        } else if index > 0 {
            request.push('/');
        }
        for byte in random.choose(segments).bytes() {
            match random.pick(16) {
                0 | 1 => request += &format!("%{byte:02x}"),
                _ if !byte.is_ascii_graphic() => request += &format!("%{byte:02X}"),
                2 => request.push(byte.to_ascii_uppercase().into()),
                _ => request.push(byte.into()),
            }
        }
    }
    if random.pick(2) == 0 {
        request += random.choose(&ENDINGS);
    }
    request
}

/// A Prefix path is a folder and an exact location. One regex path makes expressions of all, ordered by length and then
/// by text.
fn format_locations(rules: &[Rule]) -> String {
    let mut locations = Vec::new();
    for rule in rules {
        if rule.kind == "Prefix" && !rule.is_regex && rule.path != "/" {
            locations.push((format!("{}/", rule.path.trim_end_matches('/')), "", rule));
            if !rules.iter().any(|other| other.kind == "Exact" && other.path == rule.path) {
                locations.push((rule.path.clone(), "=", rule));
            }
        } else {
            locations.push((rule.path.clone(), if rule.kind == "Exact" { "=" } else { "" }, rule));
        }
    }
    locations.sort_by_key(|(path, ..)| Reverse((path.len(), path.clone())));
    let mut seen = BTreeSet::new();
    locations.retain(|(path, modifier, _)| seen.insert((path.clone(), *modifier)));
    let has_regex = rules.iter().any(|rule| rule.is_regex);
    let format = |(path, modifier, rule): (String, &str, &Rule)| {
        let location =
            if has_regex { format!("~* \"^{path}\"") } else { format!("{modifier} \"{path}\"") };
        let access = if rule.refusal.is_some() { "deny" } else { "allow" };
        format!("location {location} {{ {access} all; proxy_pass http://backend; }}\n")
    };
    locations.into_iter().map(format).collect()
}

struct Nginx(Child, tempfile::TempDir);

impl Nginx {
    async fn start(locations: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display();
        let config = format!(
            "daemon off; master_process off; pid pid; error_log stderr emerg; events {{}}
             http {{ access_log off; upstream backend {{ server unix:{root}/backend; }}
               server {{ listen unix:{root}/backend; return 200; }}
               server {{ listen unix:{root}/socket; root {root}/absent; {locations} }} }}"
        );
        std::fs::write(directory.path().join("config"), config).unwrap();
        let process = Command::new("/usr/sbin/nginx")
            .args(["-e", "stderr", "-c", "config", "-p"])
            .arg(directory.path())
            .spawn();
        let mut nginx = Self(process.expect("nginx is installed"), directory);
        while UnixStream::connect(nginx.1.path().join("socket")).is_err() {
            assert!(nginx.0.try_wait().unwrap().is_none(), "{locations}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        nginx
    }

    fn ask(&self, path: &str) -> u16 {
        let mut stream = UnixStream::connect(self.1.path().join("socket")).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        str::from_utf8(&start[9..]).unwrap().parse().unwrap()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

async fn compare(seeds: Range<u64>) {
    let mut rig = Fixture::new().await;
    let [mut refused, mut served, mut served_by_both] = [0; 3];
    for seed in seeds.clone() {
        let random = &mut Random(seed);
        let segments = [(); 3].map(|()| random.choose(&SEGMENTS));
        let rules = [(); 6].map(|()| generate_rule(random, &segments, seed % 2 == 0));
        for (index, rule) in rules.iter().enumerate() {
            let regex = format!("use-regex: '{}'", rule.is_regex);
            let annotations: Vec<_> = rule
                .refusal
                .into_iter()
                .chain([&*regex])
                .map(|text| format!("nginx.ingress.kubernetes.io/{text}"))
                .collect();
            let ingress = with_paths("a.org", &[path(rule.kind, &rule.path, "v1")], "");
            rig.apply(
                "Ingress",
                &format!("rule-{index}"),
                &annotated(&ingress, &annotations.join(", ")),
            );
        }
        let nginx = with_timeout(Nginx::start(&format_locations(&rules))).await;
        let mut connection = rig.connect("http://a.org", false).await.unwrap();
        for _ in 0..REQUESTS_PER_SEED {
            let request = generate_request(random, &segments);
            let expected = nginx.ask(&request);
            let status =
                connection.ask(&format!("http://a.org{request}"), "").await.unwrap().status;
            assert!(
                expected != 403 || status >= 400,
                "seed {seed}: {request} is served with {rules:?}"
            );
            refused += usize::from(expected == 403);
            served += usize::from(expected == 200);
            served_by_both += usize::from(expected == 200 && status == 200);
        }
    }
    println!(
        "nginx refused {refused} requests and served {served}, of which the gateway served {served_by_both}"
    );
    assert!(refused.min(served_by_both) > seeds.count() * REQUESTS_PER_SEED / 10);
}

#[tokio::test]
async fn request_that_nginx_denies_is_not_served() {
    compare(0..40).await;
}

mod long {
    #[tokio::test]
    async fn none_of_fifty_thousand_requests_that_nginx_denies_is_served() {
        super::compare(40..540).await;
    }
}
