import java.util.List;
import java.util.regex.Pattern;

/** What a command has printed. */
record Output(String command, String text) {
    Output has(String... parts) {
        for (String part : parts) check(text.contains(part), "lacks " + part);
        return this;
    }

    Output lacks(String part) {
        return check(!text.contains(part), "contains " + part);
    }

    /** Requires a line with these words in a row, however they are aligned. */
    Output hasRow(Object... words) {
        return check(count(words) > 0, "lacks the row " + List.of(words));
    }

    Output hasRows(int expected, Object... words) {
        return check(count(words) == expected, "has " + count(words) + " rows " + List.of(words) + ", not " + expected);
    }

    /** Returns the word after a label. */
    String after(String label) {
        var matcher = Pattern.compile(Pattern.quote(label) + "[\\s:=]*(\\S+)").matcher(text);
        check(matcher.find(), "lacks " + label);
        return matcher.group(1);
    }

    private long count(Object... words) {
        String row = " " + String.join(" ", List.of(words).stream().map(String::valueOf).toList()) + " ";
        return text.lines().filter(line -> (" " + line + " ").replaceAll("\\s+", " ").contains(row)).count();
    }

    private Output check(boolean condition, String problem) {
        Case.check(condition, "the output of `" + command + "` " + problem + ":\n" + text);
        return this;
    }
}
