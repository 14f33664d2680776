//! Generates Rust types from the .proto files. The compiler is written in Rust, so a build needs no protoc.

const FILES: [&str; 15] = [
    "auth.proto",
    "etcdserver.proto",
    "health.proto",
    "inspect.proto",
    "kv.proto",
    "lease.proto",
    "membership.proto",
    "raft.proto",
    "raft_internal.proto",
    "record.proto",
    "rpc.proto",
    "snap.proto",
    "v3election.proto",
    "v3lock.proto",
    "version.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true);
    compiler.open_files(FILES)?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    prost_build::Config::new().bytes(["."]).compile_fds(compiler.file_descriptor_set())?;
    // These formats belong to other tools. They are not part of etcd's API, so their descriptors are left out.
    let tools = protox::compile(["otlp.proto", "pprof.proto"], ["proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(tools)?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
