//! Selects the archive's in-memory storage, without building any other crate for the simulator.

fn main() {
    println!("cargo::rustc-cfg=madsim");
    println!("cargo::rerun-if-changed=build.rs");
}
