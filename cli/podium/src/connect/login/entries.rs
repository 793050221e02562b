//! The fields of a kubeconfig's `cluster` and `user` entries that a login reads, and a credential plugin's output.
//!
//! A kubeconfig field of the wrong type counts as absent. A decoding error could quote a secret.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Cluster {
    #[serde(deserialize_with = "or_default")]
    pub(super) insecure_skip_tls_verify: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) tls_server_name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) extensions: Vec<NamedExtension>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NamedExtension {
    #[serde(deserialize_with = "or_default")]
    pub(super) name: String,
    pub(super) extension: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct User {
    #[serde(deserialize_with = "or_default")]
    pub(super) token: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) token_file: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) exec: Option<ExecConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ExecConfig {
    /// Passed to the plugin, which must repeat it.
    pub(super) api_version: Value,
    #[serde(deserialize_with = "or_default")]
    pub(super) command: Option<String>,
    /// Only the strings are passed to the plugin.
    #[serde(deserialize_with = "or_default")]
    pub(super) args: Vec<Value>,
    #[serde(deserialize_with = "or_default")]
    pub(super) env: Vec<EnvVar>,
    #[serde(deserialize_with = "or_default")]
    pub(super) install_hint: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) interactive_mode: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) provide_cluster_info: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EnvVar {
    #[serde(deserialize_with = "or_default")]
    pub(super) name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) value: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ExecCredential {
    pub(super) api_version: Value,
    pub(super) status: ExecCredentialStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ExecCredentialStatus {
    pub(super) token: Option<String>,
    pub(super) client_certificate_data: Option<String>,
    pub(super) client_key_data: Option<String>,
}

/// Decodes an entry or a field. One that is null or has the wrong type is empty.
pub(super) fn decode<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    field: D,
) -> Result<T, D::Error> {
    Ok(decode(&Value::deserialize(field)?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_or_mistyped_field_does_not_hide_the_others() {
        let exec = json!({"command": "login", "env": null, "provideClusterInfo": "yes", "interactiveMode": "Never"});
        let user: User = decode(&json!({"token": 5, "tokenFile": "token", "exec": exec}));
        assert_eq!(user.token, None);
        assert_eq!(user.token_file.as_deref(), Some("token"));
        let exec = user.exec.expect("a plugin");
        assert_eq!(exec.command.as_deref(), Some("login"));
        assert_eq!(exec.interactive_mode, "Never");
        assert!(exec.env.is_empty() && !exec.provide_cluster_info);
    }
}
