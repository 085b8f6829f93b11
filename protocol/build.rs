//! Compiles every .proto below `proto/` into `OUT_DIR`; needs no installed protoc.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorSet};

const ROOT: &str = "proto";

#[expect(clippy::disallowed_methods, reason = "a file of the build, made anew by every build")]
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    let mut files = Vec::new();
    proto_files(Path::new(ROOT), &mut files)?;
    files.sort();
    let descriptors = protox::compile(&files, [ROOT])?;
    let shapes = PathBuf::from(std::env::var("OUT_DIR")?).join("shapes.rs");
    std::fs::write(shapes, request_shapes(&descriptors)?)?;
    // Bodies and frames pass through as `Bytes`: no copy between the socket and the log.
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    Ok(())
}

fn proto_files(folder: &Path, files: &mut Vec<PathBuf>) -> Result<(), Box<dyn Error>> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            println!("cargo:rerun-if-changed={}", path.display());
            proto_files(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// The message-typed fields of each message, by message name.
type Held = BTreeMap<String, Vec<(i32, String)>>;

/// Generates the message-typed fields of each message and the request type of each RPC: see `src/shape.rs`.
fn request_shapes(set: &FileDescriptorSet) -> Result<String, std::fmt::Error> {
    let mut held = Held::new();
    let mut requests = BTreeMap::new();
    let mut wanted = Vec::new();
    for file in &set.file {
        let package = file.package();
        for message in &file.message_type {
            collect(&mut held, &format!(".{package}"), message);
        }
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{package}.{}/{}", service.name(), method.name());
                requests.insert(path, constant(method.input_type()));
                wanted.push(method.input_type().to_owned());
            }
        }
    }
    let mut shapes = String::new();
    while let Some(name) = wanted.pop() {
        // Emit each message once, and only those reachable from a request.
        let Some(fields) = held.remove(&name) else { continue };
        let list: Vec<_> =
            fields.iter().map(|(number, of)| format!("({number}, &{})", constant(of))).collect();
        writeln!(
            shapes,
            "static {}: Shape = Shape {{ messages: &[{}] }};",
            constant(&name),
            list.join(", ")
        )?;
        wanted.extend(fields.into_iter().map(|(_, of)| of));
    }
    let calls: Vec<_> = requests.iter().map(|(path, shape)| format!("({path:?}, &{shape})")).collect();
    let calls = calls.join(", ");
    writeln!(shapes, "/// In the order of the paths.\nstatic REQUESTS: &[(&str, &Shape)] = &[{calls}];")?;
    Ok(shapes)
}

fn collect(held: &mut Held, outside: &str, message: &DescriptorProto) {
    let name = format!("{outside}.{}", message.name());
    for inner in &message.nested_type {
        collect(held, &name, inner);
    }
    // Enumerations have names, too.
    let messages = message.field.iter().filter(|field| field.r#type() == Type::Message);
    held.insert(name, messages.map(|field| (field.number(), field.type_name().to_owned())).collect());
}

/// `.package.Name.Inner` as the name of a constant; lower and upper case stay apart.
fn constant(name: &str) -> String {
    let mut text = String::from("M");
    for letter in name.chars() {
        match letter {
            '.' | '_' => text.push('_'),
            'A'..='Z' => {
                text.push('_');
                text.push(letter);
            }
            _ => text.push(letter.to_ascii_uppercase()),
        }
    }
    text
}
