//! Reads Java properties: RocketMQ's `broker.conf`, and the requests of its tools.

use java_properties::{LineContent, PropertiesIter};

/// One key and its value, both without surrounding whitespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Property {
    /// The line on which it starts, from 1.
    pub line: usize,
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
}

/// Parses properties, keeping their order and any duplicates. The error names the line.
pub fn parse(bytes: &[u8]) -> Result<Vec<Property>, String> {
    let text = decode(bytes).replace("\r\n", "\n").replace('\r', "\n");
    let lines: Vec<_> = text.lines().collect();
    let is_comment = |line: usize| {
        lines.get(line.wrapping_sub(1)).is_some_and(|text| text.trim_start().starts_with(['#', '!']))
    };
    // The byte order mark selects UTF-8, and the newlines end a continuation in the last line.
    let input = format!("\u{feff}{text}\n\n");
    let mut properties = Vec::new();
    for entry in PropertiesIter::new(input.as_bytes()) {
        match entry.map(|entry| (entry.line_number(), entry.consume_content())) {
            Ok((line, LineContent::KVPair(key, value))) => {
                properties.push(Property {
                    line,
                    key: key.trim().to_owned(),
                    value: value.trim().to_owned(),
                });
            }
            Ok((_, LineContent::Comment(_))) => {}
            Err(error) => match error.line_number().unwrap_or(0) {
                // Unlike Java, the parser expands escapes in comments, such as `# C:\users`.
                line if is_comment(line) => {}
                line => {
                    return Err(format!("line {line}: invalid \\uXXXX escape; write a backslash as \\\\"));
                }
            },
        }
    }
    Ok(properties)
}

/// Decodes UTF-16 with a byte order mark. Otherwise each line is UTF-8 if it can be, and else Latin-1 as in Java, so
/// comments may have any encoding that extends ASCII.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(rest.as_chunks().0.iter().copied().map(unit)))
    };
    let line = |line: &[u8]| {
        str::from_utf8(line).map_or_else(|_| line.iter().copied().map(char::from).collect(), str::to_owned)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            rest.split_inclusive(|byte| *byte == b'\n').map(line).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(bytes: &[u8]) -> Vec<String> {
        let show = |Property { line, key, value }| format!("{line} {key}={value}");
        parse(bytes).expect("valid").into_iter().map(show).collect()
    }

    #[test]
    fn syntax_is_that_of_java() {
        let text = "# C:\\users\\\n! note\na = 1 \nb:x\\\n   y\nc \\u00e9\\:\nd\ne=é\\";
        let expected = ["3 a=1", "4 b=xy", "6 c=é:", "7 d=", "8 e=é"];
        assert_eq!(pairs(text.as_bytes()), expected);
        assert_eq!(pairs(format!("\u{feff}{}", text.replace('\n', "\r\n")).as_bytes()), expected);
        let utf16: Vec<_> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(pairs(&utf16), expected);
        assert!(parse(b"a=1\nb=C:\\users").expect_err("not an escape").starts_with("line 2: "));
    }

    #[test]
    fn comments_may_have_any_encoding() {
        // The second byte of a GBK character can be a backslash.
        assert_eq!(pairs(b"# \xc5\xe4\xd6\xc3\x95\x5c\na=caf\xe9\nb=caf\xc3\xa9"), ["2 a=café", "3 b=café"]);
    }
}
