//! Checks that the code in `src/generated` matches the `.proto` files.

use std::fs;
use std::path::Path;

use prost::Message;

/// The simulator needs its own service stubs. The journal defines no services, so both builds share
/// its file.
const GENERATED: [&str; 3] = [
    "holdfast.journal.v1.rs",
    "holdfast.raft.v1.rs",
    "sim/holdfast.raft.v1.rs",
];

/// Compiles with protox, so that this needs no `protoc`.
fn generate(out: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let files = ["proto/journal.proto", "proto/raft.proto"];
    let descriptors = out.join("descriptors.bin");
    fs::write(
        &descriptors,
        protox::compile(files, ["proto"])?.encode_to_vec(),
    )?;
    tonic_build::configure()
        .file_descriptor_set_path(&descriptors)
        .skip_protoc_run()
        .emit_rerun_if_changed(false)
        .out_dir(out)
        .bytes(["."])
        .disable_comments(".")
        .compile_protos(&files, &["proto"])?;
    Ok(())
}

#[test]
fn the_generated_files_are_up_to_date() {
    let out = tempfile::tempdir().expect("a folder");
    generate(out.path()).expect("the files compile");
    let old: Vec<&str> = GENERATED
        .into_iter()
        .filter(|name| {
            let committed = Path::new("src/generated").join(name);
            let expected = fs::read(out.path().join(name)).expect("was generated");
            let is_old = fs::read(&committed).ok().as_ref() != Some(&expected);
            if is_old {
                fs::write(committed, expected).expect("can be written");
            }
            is_old
        })
        .collect();
    assert!(old.is_empty(), "regenerated, build again: {old:?}");
}
