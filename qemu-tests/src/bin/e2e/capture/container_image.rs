//! The container image `tiny:1`: two layers with a whiteout, an opaque directory and unlisted parent directories.

use podium_init::sealing::sha256;
use serde_json::json;

/// The image in the format of `docker save`.
pub(super) fn archive() -> anyhow::Result<Vec<u8>> {
    let lower = pack(&[
        ("etc/", b""),
        ("etc/kept", b"lower"),
        ("etc/removed", b"lower"),
        ("opt/hidden", b"lower"),
    ])?;
    let upper =
        pack(&[("etc/.wh.removed", b""), ("opt/.wh..wh..opq", b""), ("opt/added", b"upper")])?;
    let diff_ids =
        [&lower, &upper].map(|layer| format!("sha256:{}", hex::encode(sha256(&[layer]))));
    let config = json!({
        "architecture": "amd64", "os": "linux",
        "config": {"Cmd": ["/missing"], "Env": ["COLOR=blue"], "User": "1000"},
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": ["tiny:1"], "Layers": ["lower.tar", "upper.tar"]}]);
    pack(&[
        ("manifest.json", manifest.to_string().as_bytes()),
        ("config.json", config.to_string().as_bytes()),
        ("lower.tar", &lower),
        ("upper.tar", &upper),
    ])
}

fn pack(entries: &[(&str, &[u8])]) -> anyhow::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, data) in entries {
        let mut header = tar::Header::new_ustar();
        let is_directory = path.ends_with('/');
        header.set_entry_type(if is_directory {
            tar::EntryType::Directory
        } else {
            tar::EntryType::Regular
        });
        header.set_mode(0o750);
        header.set_uid(1000);
        header.set_gid(1000);
        header.set_size(data.len() as u64);
        builder.append_data(&mut header, path, *data)?;
    }
    Ok(builder.into_inner()?)
}
