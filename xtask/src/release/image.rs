//! Container images, written without a container engine or a base image.

use std::{fs, os::unix::fs::symlink, path::Path};

use anyhow::Context;
use serde_json::{Value, json};
use tempfile::TempDir;
use xshell::{Shell, cmd};

use super::{Architecture, archive};
use crate::task::sha256;

/// The directories of the user `orrery`. A new volume inherits their owner.
const USER_DIRS: [&str; 2] = ["./certs", "./var/lib/orrery"];

/// Returns the files of the server's image as a tar archive. It has the layout of etcd's image, and
/// no shell. Its libraries and CA bundle come from this Debian system, or its libraries from the
/// architecture's sysroot.
pub(crate) fn layer(
    sh: &Shell,
    arch: &Architecture,
    orrery: &Path,
    etcdctl: &Path,
) -> anyhow::Result<Vec<u8>> {
    let work = TempDir::with_prefix("orrery-root-")?;
    let root = work.path().join("root");
    add_system_files(sh, arch, orrery, &root)?;
    let bin = root.join("usr/local/bin");
    cmd!(sh, "install -D {orrery} {bin}/orrery").quiet().run()?;
    cmd!(sh, "install {etcdctl} {bin}/etcdctl").quiet().run()?;
    ["etcd", "etcdutl"].iter().try_for_each(|name| symlink("orrery", bin.join(name)))?;
    cmd!(sh, "install -D -m 644 LICENSE {root}/usr/share/doc/orrery/LICENSE").quiet().run()?;
    cmd!(sh, "install -d {root}/certs {root}/var/lib").quiet().run()?;
    cmd!(sh, "install -d -m 700 {root}/var/lib/etcd {root}/var/lib/orrery").quiet().run()?;
    // The caller's umask must not matter.
    cmd!(sh, "chmod -R go+rX {root}/etc").quiet().run()?;

    let excluded = USER_DIRS.map(|dir| format!("--exclude={dir}"));
    let of_root = Vec::from_iter(excluded.iter().map(String::as_str).chain(["."]));
    let of_user = [["--owner=10001", "--group=10001"], USER_DIRS].concat();
    let (layer, rest) = (work.path().join("layer.tar"), work.path().join("user.tar"));
    fs::write(&layer, archive::tar(sh, &root, &of_root)?)?;
    fs::write(&rest, archive::tar(sh, &root, &of_user)?)?;
    cmd!(sh, "tar --concatenate --file {layer} {rest}").quiet().run()?;
    Ok(fs::read(layer)?)
}

/// Returns the image of the server. `deploy/Dockerfile` gives its layer the same configuration.
pub(crate) fn server(
    sh: &Shell,
    arch: &Architecture,
    orrery: &Path,
    etcdctl: &Path,
    names: &[String],
) -> anyhow::Result<Vec<u8>> {
    let versions = arch.command(sh, orrery).arg("--version").read()?;
    let build = versions.lines().find_map(|line| line.strip_prefix("Git SHA: orrery-"));
    let build = build.context("the server reports no version")?;
    let (version, commit) = build.split_once('+').unwrap_or((build, ""));
    // As in etcd's image, the user is root, and there is a command but no entry point.
    let config = json!({
        "Cmd": ["/usr/local/bin/etcd"],
        "Env": ["PATH=/usr/local/bin"],
        "WorkingDir": "/var/lib/etcd",
        "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        "Labels": {
            "org.opencontainers.image.title": "Orrery",
            "org.opencontainers.image.version": version,
            "org.opencontainers.image.revision": commit,
            "org.opencontainers.image.licenses": "Apache-2.0",
        },
    });
    oci(sh, arch, &layer(sh, arch, orrery, etcdctl)?, &config, names)
}

/// Returns the image `name`, which has only the static `program` and runs it with `arguments`.
pub(crate) fn of_program(
    sh: &Shell,
    program: &Path,
    arguments: &[&str],
    name: &str,
) -> anyhow::Result<Vec<u8>> {
    let file = program.file_name().and_then(|name| name.to_str());
    let (dir, file) = program.parent().zip(file).context("not a file")?;
    let path = format!("/{file}");
    let config = json!({"Cmd": ([&[path.as_str()], arguments].concat())});
    let layer = archive::tar(sh, dir, &[file])?;
    oci(sh, &Architecture::of_host(sh)?, &layer, &config, &[name.to_owned()])
}

fn add_system_files(
    sh: &Shell,
    arch: &Architecture,
    orrery: &Path,
    root: &Path,
) -> anyhow::Result<()> {
    cmd!(sh, "install -d {root} {root}/etc/ssl/certs").quiet().run()?;
    cmd!(sh, "install -d -m 1777 {root}/tmp").quiet().run()?;
    // As in etcd's image, the default user is root; existing pods and volumes rely on that.
    let users = ["root:x:0:0::/root", "orrery:x:10001:10001::/var/lib/orrery"];
    sh.write_file(
        root.join("etc/passwd"),
        users.map(|it| format!("{it}:/sbin/nologin\n")).concat(),
    )?;
    sh.write_file(root.join("etc/group"), "root:x:0:\norrery:x:10001:\n")?;
    sh.write_file(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    let sysroot = arch.sysroot.clone().unwrap_or_default();
    for library in arch.libraries(sh, orrery)? {
        let install = cmd!(sh, "install -D {sysroot}{library}").quiet();
        if library.starts_with("/lib") || library.starts_with("/usr/lib") {
            install.arg(root.join(&library[1..])).run()?;
        } else {
            // That of another compiler. The image has no ld.so.cache that would list its directory.
            install.args(["--strip", "--target-directory"]).arg(root.join("usr/lib")).run()?;
        }
    }
    for package in ["libc6", "libstdc++6", "ca-certificates"] {
        let file = format!("/usr/share/doc/{package}/copyright");
        cmd!(sh, "install -D -m 644 {file} {root}{file}").quiet().run()?;
    }
    // Only Debian's CAs, not those that were added to this machine.
    let mut bundle = String::new();
    for file in sh.read_dir("/usr/share/ca-certificates/mozilla")? {
        bundle.extend(sh.read_file(file)?.lines().flat_map(|line| [line, "\n"]));
    }
    Ok(sh.write_file(root.join("etc/ssl/certs/ca-certificates.crt"), bundle)?)
}

/// Returns an OCI archive with one `layer`, which containerd, Podman, skopeo and Docker can load.
fn oci(
    sh: &Shell,
    arch: &Architecture,
    layer: &[u8],
    config: &Value,
    names: &[String],
) -> anyhow::Result<Vec<u8>> {
    let layout = TempDir::with_prefix("orrery-image-")?;
    let write = |name: &str, content: &[u8]| sh.write_file(layout.path().join(name), content);
    // Stores a blob, and returns its descriptor and its path.
    let blob = |kind: &str, content: &[u8]| -> anyhow::Result<(Value, String)> {
        let digest = sha256(sh, content)?;
        let path = format!("blobs/sha256/{digest}");
        write(&path, content)?;
        let kind = format!("application/vnd.oci.image.{kind}");
        let digest = format!("sha256:{digest}");
        Ok((json!({"mediaType": kind, "digest": digest, "size": content.len()}), path))
    };
    let config = json!({
        "created": archive::timestamp(sh)?,
        "architecture": arch.debian,
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sha256(sh, layer)?)]},
    });
    let (config, config_path) = blob("config.v1+json", config.to_string().as_bytes())?;
    let (layer, layer_path) = blob("layer.v1.tar+gzip", &archive::gzip(sh, layer)?)?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": [layer],
    });
    let (manifest, _) = blob("manifest.v1+json", manifest.to_string().as_bytes())?;
    let manifests = Vec::from_iter(names.iter().map(|name| {
        let mut named = manifest.clone();
        named["annotations"] = json!({
            "io.containerd.image.name": name,
            "org.opencontainers.image.ref.name": name.rsplit(':').next(),
        });
        named
    }));
    let index = json!({"schemaVersion": 2, "manifests": manifests});
    write("index.json", index.to_string().as_bytes())?;
    // Docker before version 25 reads only this file.
    let docker = json!([{"Config": config_path, "Layers": [layer_path], "RepoTags": names}]);
    write("manifest.json", docker.to_string().as_bytes())?;
    write("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    archive::tar(sh, layout.path(), &["blobs", "index.json", "manifest.json", "oci-layout"])
}
