//! Tests of matching pull secrets to images.

use podium_images::credentials_for;
use serde_json::{Value, json};

fn logins(documents: &[Value], image: &str) -> Vec<String> {
    let documents: Vec<String> = documents.iter().map(Value::to_string).collect();
    let found = credentials_for(&documents, &image.parse().unwrap());
    found.iter().map(|it| format!("{} {}", it.username, it.password)).collect()
}

fn secret(key: &str, username: &str) -> Value {
    json!({"auths": {key: {"username": username, "password": "p"}}})
}

#[test]
fn keys_match_by_host_glob_port_and_path_prefix() {
    for (key, image, matches) in [
        ("r.io/images", "r.io/images", true),
        ("r.io/images", "r.io/images/app:1", true),
        ("r.io/images", "r.io/images2", true),
        ("r.io/images/", "r.io/images2", false),
        ("r.io/a", "r.io/b/app", false),
        ("*.r.io", "a.r.io/app", true),
        ("*.r.io", "r.io/app", false),
        ("*.r.io", "a.b.r.io/app", false),
        ("*.*.r.io", "a.b.r.io/app", true),
        ("a*-*c.r.*", "ab-bc.r.io/app", true),
        ("a*a.io", "a.io/app", false),
        ("r.*", "r.io:5000/app", false),
        ("r.io:5000", "r.io/app", false),
        ("http://r.io:5000/v2/", "r.io:5000/app", true),
        ("https://r.io/v2/a", "r.io/a/app", true),
        ("[::1]:5000", "[::1]:5000/app", true),
        ("[::1]:5000", "[::2]:5000/app", false),
        ("https://index.docker.io/v1/", "nginx", true),
        ("https://index.docker.io/v1/", "r.io/app", false),
        ("docker.io/team", "team/app", true),
    ] {
        assert_eq!(logins(&[secret(key, "u")], image).len(), usize::from(matches), "{key} {image}");
    }
}

#[test]
fn all_matches_are_returned_most_specific_first() {
    let keys = [("*.io", "d"), ("r.io", "b"), ("r.io", "c"), ("r.io/x", "a"), ("r.io", "b")];
    let secrets = keys.map(|(key, username)| secret(key, username));
    assert_eq!(logins(&secrets, "r.io/x/app"), ["a p", "b p", "c p", "d p"]);
}

#[test]
fn both_secret_formats_are_read_and_malformed_entries_skipped() {
    for entry in [
        json!({"auth": "YWRhOmFiOmM=", "username": "other", "password": "other"}),
        json!({"auth": "YWRhOm\nFiOmM"}),
        json!({"auth": "", "Username": "ada", "Password": "ab:c"}),
    ] {
        for document in [json!({"auths": {"r.io": entry}}), json!({"r.io": entry})] {
            assert_eq!(logins(&[document], "r.io/app"), ["ada ab:c"], "{entry}");
        }
    }
    let malformed =
        [json!(7), json!({"auths": []}), json!({"r.io": {"auth": "!"}}), json!({"r.io": {}})];
    assert!(logins(&malformed, "r.io/app").is_empty());
}
