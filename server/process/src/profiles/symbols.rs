//! Finds the function, file and line of a code address in the debug information of [`Module`]s.

use std::borrow::Cow;
use std::collections::HashMap;

use addr2line::gimli::{Dwarf, EndianSlice, NativeEndian};
use addr2line::{Context, demangle_auto};
use object::{Object, ObjectSection};

use super::modules::Module;

/// A function that contains an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Function {
    pub(super) name: String,
    /// Empty if only the name is known.
    pub(super) file: String,
    pub(super) line: u32,
}

/// The functions at each address. Inlined functions come first, the innermost one before the others.
pub(super) type Functions = HashMap<usize, Vec<Function>>;

/// Finds the functions at addresses in a module. It parses the module's debug information, which takes a while for a
/// large program.
pub(super) fn look_up(module: &Module, addresses: impl Iterator<Item = usize>, found: &mut Functions) {
    let Ok(bytes) = module.read() else { return };
    let Ok(file) = object::File::parse(&*bytes) else { return };
    let Some(bias) = module.bias(&file) else { return };

    let section = |name: &str| file.section_by_name(name).and_then(|section| section.data().ok());
    let load = |id: addr2line::gimli::SectionId| {
        Ok::<_, addr2line::gimli::Error>(EndianSlice::new(
            section(id.name()).unwrap_or_default(),
            NativeEndian,
        ))
    };
    let lines = Dwarf::load(load).and_then(Context::from_dwarf).ok();
    let symbols = file.symbol_map();

    for address in addresses {
        let in_file = (address as u64).wrapping_sub(bias);
        let mut functions = lines.as_ref().map(|lines| functions_at(lines, in_file)).unwrap_or_default();
        // The outermost function is not inlined, so it has a symbol with its full name.
        if let Some(symbol) = symbols.containing(in_file) {
            let function = functions.pop().unwrap_or_default();
            let name = demangle_auto(Cow::Borrowed(symbol.name()), None).into_owned();
            functions.push(Function { name, ..function });
        }
        functions.retain(|function| !function.name.is_empty());
        found.insert(address, functions);
    }
}

fn functions_at(lines: &Context<EndianSlice<'_, NativeEndian>>, address: u64) -> Vec<Function> {
    let mut functions = Vec::new();
    let Ok(mut frames) = lines.find_frames(address).skip_all_loads() else { return functions };
    while let Ok(Some(frame)) = frames.next() {
        let (file, line) = frame.location.as_ref().map_or((None, None), |at| (at.file, at.line));
        let file = file.unwrap_or_default();
        // A function without inlined calls may have line numbers but no name here.
        let name =
            frame.function.as_ref().and_then(|name| Some((name.raw_name().ok()?, name.demangle().ok()?)));
        let name = name.map_or_else(String::new, |(raw, name)| {
            // Names that are not mangled lack their module.
            let module = if raw == name { module_of(file) } else { String::new() };
            module + &name
        });
        functions.push(Function { name, file: file.to_owned(), line: line.unwrap_or_default() });
    }
    functions
}

/// Derives `engine::mvcc::newest::` from `/path/engine/src/mvcc/newest.rs`. Empty for files that are not Rust.
fn module_of(file: &str) -> String {
    let module = || {
        let (dir, module) = file.strip_suffix(".rs")?.rsplit_once("/src/")?;
        let package = dir.rsplit('/').next()?;
        Some(format!("{package}::{}::", module.replace('/', "::")))
    };
    module().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::modules;
    use super::*;

    #[test]
    fn module_paths_are_derived_from_file_paths() {
        assert_eq!(module_of("/a/engine/src/mvcc/newest.rs"), "engine::mvcc::newest::");
        assert_eq!(module_of("/a/src/alloc.c"), "");
    }

    #[test]
    fn a_function_of_this_file_is_found() {
        let address = a_function_of_this_file_is_found as fn() as usize;
        let modules = modules::all().unwrap();
        let module = modules.iter().find(|module| module.code.contains(&(address as u64))).unwrap();
        let mut found = Functions::new();
        look_up(module, [address].into_iter(), &mut found);
        let function = found[&address].last().unwrap();
        assert!(function.name.ends_with("symbols::tests::a_function_of_this_file_is_found"), "{function:?}");
        assert!(function.file.ends_with("profiles/symbols.rs") && function.line > 0, "{function:?}");
    }
}
