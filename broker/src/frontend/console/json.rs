//! Indents JSON. Only white space changes: parsing into values would round large numbers and reorder or drop keys.

/// Deep nesting multiplies the size.
const OUTPUT_BYTES_MAX: usize = 512 << 10;

/// Returns an object or array with one member per line, or `None` for any other text.
pub(super) fn indent(text: &str) -> Option<String> {
    if !text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    serde_json::from_str::<serde::de::IgnoredAny>(text).ok()?;
    let (mut output, mut depth, mut rest) = (String::new(), 0, text.chars());
    while let Some(next) = rest.find(|next| !next.is_ascii_whitespace()) {
        let (has_opened, closes) = (output.ends_with(['{', '[']), matches!(next, '}' | ']'));
        depth = depth + usize::from(has_opened) - usize::from(closes);
        if has_opened != closes || output.ends_with(',') {
            output.push('\n');
            output.push_str(&"  ".repeat(depth));
        }
        output.push(next);
        match next {
            ':' => output.push(' '),
            '"' => copy_string(&mut rest, &mut output),
            _ => {}
        }
        if output.len() > OUTPUT_BYTES_MAX {
            return None;
        }
    }
    Some(output)
}

/// Copies the rest of a string, including its closing quote.
fn copy_string(rest: &mut std::str::Chars<'_>, output: &mut String) {
    while let Some(next) = rest.next() {
        output.push(next);
        match next {
            '\\' => output.extend(rest.next()),
            '"' => return,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_white_space_changes() {
        let lines = [
            "{",
            r#"  "z": 123456789012345678901.10,"#,
            r#"  "z": ["#,
            "    {},",
            r#"    "\", [\\""#,
            "  ]",
            "}",
        ];
        assert_eq!(indent(r#" {"z" :123456789012345678901.10,"z":[{ },"\", [\\"]}"#), Some(lines.join("\n")));
        for text in ["", "17", "{", "[1]]", &("[".repeat(30_000) + &"]".repeat(30_000))] {
            assert_eq!(indent(text), None);
        }
    }
}
