//! Saves the protocols' descriptors, from which the `apply` target generates its messages.

use std::path::PathBuf;

const PROTOCOLS: &str = "../../proto/proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PROTOCOLS}");

    let mut compiler = protox::Compiler::new([PROTOCOLS])?;
    compiler.include_imports(true);
    for entry in std::fs::read_dir(PROTOCOLS)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            compiler.open_file(path)?;
        }
    }

    let output = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    Ok(std::fs::write(output, compiler.encode_file_descriptor_set())?)
}
