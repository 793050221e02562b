use serde_json::json;

use super::*;

fn provider(prefix: &str) -> Provider {
    let spec = json!({
        "issuer": {"url": "https://id/", "audiences": ["a", "b"]},
        "claimValidationRules": [{"claim": "hd", "requiredValue": "example.com"}],
        "claimMappings": {
            "username": {"claim": "email", "prefix": prefix},
            "groups": {"claim": "groups", "prefix": prefix},
            "uid": {"claim": "sub"},
        },
    });
    Provider::read(json!({"spec": spec}).to_string().as_bytes()).expect("a provider")
}

fn user(prefix: &str, claim: &str, value: Value) -> Result<User, SignInError> {
    let mut claims = json!({"hd": "example.com", "email": "anna", "sub": "7", "jti": "j"});
    claims[claim] = value;
    provider(prefix).user(&claims)
}

#[test]
fn claims_map_to_a_user() {
    let anna = user("id:", "groups", json!(["a", "b"])).expect("a user");
    assert_eq!((&*anna.name, anna.uid.as_deref()), ("id:anna", Some("7")));
    assert_eq!(anna.groups, ["id:a", "id:b", "system:authenticated"]);
    assert_eq!(anna.extra["authentication.kubernetes.io/credential-id"], ["JTI=j"]);
    assert_eq!(user("", "groups", json!("one")).expect("a user").groups[0], "one");
    assert!(user("", "email_verified", json!(true)).is_ok());
    for (claim, value) in [
        ("hd", json!("example.org")),
        ("hd", Value::Null),
        ("email_verified", json!(false)),
        ("email_verified", json!("true")),
        ("email", json!("")),
        ("email", json!(["anna"])),
        ("email", json!("anna\nroot")),
        ("email", json!("anna ")),
        ("groups", json!([7])),
        ("groups", json!({"a": "b"})),
        ("sub", Value::Null),
    ] {
        assert_eq!(user("", claim, value), Err(SignInError::Claim(claim.to_owned())));
    }
}

#[test]
fn provider_cannot_assert_cluster_identities() {
    for (prefix, name) in [("", "admin"), ("", "system:node:n1"), ("sys", "tem:serviceaccount:a:b")]
    {
        let reserved = SignInError::Reserved(format!("{prefix}{name}"));
        assert_eq!(user(prefix, "email", json!(name)), Err(reserved));
    }
    let groups =
        json!(["system:masters", "team", "podium:internal", "podium:people", "system:nodes"]);
    assert_eq!(
        user("", "groups", groups).expect("a user").groups,
        ["team", "system:authenticated"]
    );
}

#[test]
fn groups_with_unsafe_names_are_dropped() {
    let groups = json!([" system:masters", "sales ", "a\nb", "", "site staff"]);
    let anna = user("", "groups", groups).expect("a user");
    assert_eq!(anna.groups, ["site staff", "system:authenticated"]);
}

#[test]
fn only_google_may_omit_the_scheme_of_its_issuer() {
    for (url, issuer, is_accepted) in [
        ("https://accounts.google.com", "accounts.google.com", true),
        ("https://accounts.google.com", "https://accounts.google.com", true),
        ("https://id", "accounts.google.com", false),
        ("https://id", "id", false),
    ] {
        let stored = json!({"spec": {"issuer": {"url": url}}}).to_string();
        let provider = Provider::read(stored.as_bytes()).expect("a provider");
        assert_eq!(provider.has_issued(&json!({"iss": issuer})), is_accepted, "{url} {issuer}");
    }
}

#[test]
fn issuer_audience_and_lifetime_are_checked() {
    let provider = provider("");
    assert_eq!(provider.source().discovery, "https://id/.well-known/openid-configuration");
    let issued = ["https://id/", "https://id"].map(|it| provider.has_issued(&json!({"iss": it})));
    assert_eq!(issued, [true, false]);
    let audiences = [json!("b"), json!(["c", "a"]), json!("c"), json!([]), Value::Null];
    let taken = audiences.map(|it| provider.is_audience(&json!({"aud": it})));
    assert_eq!(taken, [true, true, false, false, false]);
    for (claims, expected) in [
        (json!({"exp": 1001.5, "nbf": 1300}), Ok(1001)),
        (json!({"exp": 1000}), Err(SignInError::Expired)),
        (json!({"exp": 2000, "nbf": 1301}), Err(SignInError::Early)),
        (json!({"exp": "2000"}), Err(SignInError::Claim("exp".to_owned()))),
        (json!({}), Err(SignInError::Claim("exp".to_owned()))),
    ] {
        assert_eq!(check_lifetime(&claims, 1000), expected, "{claims}");
    }
}
