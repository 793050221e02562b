//! Message type generation from `proto/`. The parser is written in Rust, so the build needs no `protoc`.

use protobuf_codegen::{Codegen, Customize};

fn main() {
    println!("cargo::rerun-if-changed=proto");
    let files = ["csi", "device_plugin", "dra", "health", "pod_resources", "registration"];
    Codegen::new()
        .pure()
        .include("proto")
        .inputs(files.map(|name| format!("proto/{name}.proto")))
        // The lite runtime omits reflection, which is most of the generated code.
        .customize(Customize::default().lite_runtime(true))
        .cargo_out_dir("proto")
        .run_from_script();
}
