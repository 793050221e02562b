use serde_json::json;

use super::*;

/// Fixture of keys and of tokens signed with them by OpenSSL.
fn fixture() -> Value {
    serde_json::from_str(include_str!("signed.json")).expect("JSON")
}

fn verifies(keys: &Value, token: &str) -> bool {
    let keys = KeySet::read(keys).expect("a set");
    Token::parse(token).is_some_and(|token| keys.has_signed(&token))
}

#[test]
fn asymmetric_algorithms_verify_and_tampered_tokens_fail() {
    let made = fixture();
    let good = made["good"].as_object().expect("tokens");
    assert_eq!(good.len(), 9);
    for (name, token) in good {
        let token = token.as_str().expect("a token");
        assert!(verifies(&made, token), "{name}");
        let mut parts: Vec<&str> = token.split('.').collect();
        let other = URL_SAFE_NO_PAD.encode(r#"{"sub":"admin"}"#);
        parts[1] = &other;
        assert!(!verifies(&made, &parts.join(".")), "{name}");
    }
}

#[test]
fn token_cannot_choose_its_verification_method() {
    let made = fixture();
    let bad = made["bad"].as_object().expect("tokens");
    assert_eq!(bad.len(), 6);
    for (name, token) in bad {
        assert!(!verifies(&made, token.as_str().expect("a token")), "{name}");
    }
    for (field, value) in [("alg", "RS256"), ("use", "enc")] {
        let mut keys = made.clone();
        keys["keys"][0][field] = json!(value);
        assert!(!verifies(&keys, made["good"]["PS256"].as_str().expect("a token")), "{field}");
    }
}
