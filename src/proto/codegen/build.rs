//! Generates code from `proto/` without protoc: message and service types, the command list, the
//! newest format number, and the client API descriptors used by the JSON gateway.

mod servers;

use std::{env, fs, path::PathBuf};

use prost_build::Config;
use protox::prost_reflect::prost_types::FileDescriptorSet;

use self::servers::WithServers;

/// Relative to the crate.
const PROTO: &str = "../../proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto");
    let records = protox::compile(["etcd/kv.proto", "etcd/auth.proto"], [PROTO])?;
    tonic_prost_build::configure().bytes(".").compile_fds(records)?;

    // Vectors rather than `Bytes`, so that keys can be erased.
    let kms = protox::compile(["kms/v2.proto"], [PROTO])?;
    tonic_prost_build::configure().build_server(false).btree_map(".").compile_fds(kms)?;

    let services = protox::compile(
        [
            "etcd/rpc.proto",
            "etcd/lock.proto",
            "etcd/election.proto",
            "etcd/disk.proto",
            "orrery/activity.proto",
            "orrery/audit.proto",
            "orrery/capacity.proto",
            "orrery/care.proto",
            "orrery/cluster.proto",
            "orrery/command.proto",
            "orrery/diagnosis.proto",
            "orrery/encryption.proto",
            "orrery/health.proto",
            "orrery/peer.proto",
            "orrery/read_mode.proto",
            "orrery/region.proto",
            "orrery/standby.proto",
            "orrery/throughput.proto",
        ],
        [PROTO],
    )?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let formats = services.file.iter().flat_map(|file| &file.enum_type);
    let formats = formats.filter(|ty| ty.name() == "Format").flat_map(|format| &format.value);
    let newest = formats.map(|format| format.number()).max().ok_or("enum Format not found")?;
    fs::write(out_dir.join("newest_format"), newest.to_string())?;

    let command = services.file.iter().flat_map(|file| &file.message_type);
    let command = command.filter(|message| message.name() == "Command");
    let operations = command
        .flat_map(|message| &message.field)
        .filter(|field| field.oneof_index.is_some() && !field.proto3_optional());
    let commands: String = operations
        .map(|field| format!("{} {:?} ", variant_name(field.name()), field.name()))
        .collect();
    let each_command = format!(
        "/// Invokes a macro with each command's [`command::command::Operation`] variant and \
         name.\n#[macro_export]\nmacro_rules! each_command {{\n    ($with:ident) => {{ $with! {{ \
         {commands} }} }};\n}}\n"
    );
    fs::write(out_dir.join("each_command.rs"), each_command)?;

    compile_services(services)?;

    let mut compiler = protox::Compiler::new([PROTO])?;
    compiler.include_imports(true);
    compiler.open_files(["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"])?;
    fs::write(out_dir.join("client_api.bin"), compiler.encode_file_descriptor_set())?;
    Ok(())
}

fn compile_services(files: FileDescriptorSet) -> std::io::Result<()> {
    let mut config = Config::new();
    // Operators write these messages as JSON.
    let serde_attrs = "#[derive(serde::Serialize, serde::Deserialize)] \
                   #[serde(default, deny_unknown_fields, rename_all = \"camelCase\")]";
    for name in ["Budgets", "Database", "Container", "Limit"] {
        config.type_attribute(format!(".orrery.{name}"), serde_attrs);
    }
    let clients = tonic_prost_build::configure().build_server(false).codec_path("crate::Codec");
    config
        .service_generator(Box::new(WithServers(clients.service_generator())))
        .bytes(["."])
        // An event fans out to many watchers, so it is shared and encoded once.
        .extern_path(".mvccpb.Event", "crate::SharedEvent")
        .extern_path(".mvccpb", "crate::mvccpb")
        .extern_path(".authpb", "crate::authpb")
        // Box large, rare fields to keep the frequently moved messages small.
        .boxed(".orrery.Command.operation.connection_set")
        .boxed(".orrery.Command.stamp")
        .boxed(".orrery.MemberPublish.history")
        .boxed(".orrery.Command.operation.mirror")
        .boxed(".orrery.Command.operation.budgets_set")
        .boxed(".orrery.peer.Request.request.clusters")
        .boxed(".orrery.peer.Request.request.care")
        .boxed(".orrery.peer.Reply.reply.care")
        .field_attribute(
            ".orrery.Limit.bytes",
            "#[serde(deserialize_with = \"orrery_input::size::deserialize\")]",
        )
        // `Source` contains credentials.
        .skip_debug([".orrery.Source"])
        .compile_fds(files)
}

/// Returns prost's variant name for a field: `DeleteRange` for `delete_range`.
fn variant_name(name: &str) -> String {
    let words = name.split('_').filter_map(|word| word.split_at_checked(1));
    words.map(|(first, rest)| first.to_uppercase() + rest).collect()
}
