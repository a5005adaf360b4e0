//! Checks that no module of the executor calls into a higher layer (see [`LAYERS`]). The compiler
//! cannot enforce this, because every method of `Executor` is visible in the whole crate.

use std::path::Path;

/// The layers, from the bottom to the top.
const LAYERS: [&str; 8] = [
    "copies", "health", "path", "moves", "sources", "ending", "commands", "turn",
];

/// The name and the code, without unit tests, of each file of a module.
fn files_of(module: &Path) -> Vec<(String, String)> {
    if module.is_dir() {
        let entries = std::fs::read_dir(module).unwrap();
        return entries
            .flat_map(|it| files_of(&it.unwrap().path()))
            .collect();
    }
    let path = module.with_extension("rs");
    let text = std::fs::read_to_string(&path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: Vec<&str> = lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    vec![(path.display().to_string(), code.join("\n"))]
}

/// The names of the methods that `code` adds to `Executor`.
fn methods_in(code: &str) -> Vec<&str> {
    let blocks = code.split("impl Executor {").skip(1);
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "}"));
    lines
        .filter_map(|line| line.split_once(" fn ")?.1.split(['(', '<']).next())
        .collect()
}

/// Whether `code`, from which all whitespace was removed, uses this method of `Executor`.
fn calls(code: &str, method: &str) -> bool {
    let forms = [
        format!("self.{method}("),
        format!("ex.{method}("),
        format!("Self::{method})"),
        format!("Executor::{method})"),
    ];
    forms.iter().any(|form| code.contains(form))
}

#[test]
fn no_layer_calls_or_imports_a_higher_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let layers = LAYERS.map(|name| files_of(&root.join(name)));
    let mut violations = Vec::new();
    for (level, name) in LAYERS.iter().enumerate() {
        let methods: Vec<&str> = layers[level]
            .iter()
            .flat_map(|(_, code)| methods_in(code))
            .collect();
        assert!(!methods.is_empty(), "found no methods in {name}");
        for (file, code) in layers[..level].iter().flatten() {
            let code: String = code.split_whitespace().collect();
            if code.contains(&format!("crate::{name}::")) {
                violations.push(format!("{file} imports {name}"));
            }
            for method in methods.iter().filter(|method| calls(&code, method)) {
                violations.push(format!("{file} calls {method} of {name}"));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
