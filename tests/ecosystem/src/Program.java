import java.io.BufferedReader;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.UncheckedIOException;
import java.lang.management.ManagementFactory;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;

/** A main class in its own JVM. Its output is kept in a new directory, which is also its home. */
final class Program implements AutoCloseable {
    private record Line(String text, long atMillis) {}

    private static final int WAIT_SECONDS = 5 * Check.WAIT_SECONDS;
    /** Most examples print an exception and continue, and a client's threads outlive the main thread. */
    private static final Pattern EXCEPTION = Pattern.compile("^Exception in thread \"main\"|^(\\d+ +Exception )?[a-z][\\w.]+(Exception|Error)\\b");

    private final String name;
    private final Process process;
    private final Thread reader;
    private final List<Line> lines = Collections.synchronizedList(new ArrayList<>());
    private volatile String exception;

    /** Starts a class of this JVM's class path through the launcher. */
    static Program launch(String mainClass, String... arguments) throws IOException {
        return new Program(mainClass, List.of("-cp", System.getProperty("java.class.path"), "Launcher"), arguments);
    }

    Program(String mainClass, List<String> options, String... arguments) throws IOException {
        name = mainClass.replaceFirst(".*\\.(\\w+\\.\\w+)$", "$1");
        Path home = Files.createTempDirectory(name + "-");
        List<String> command = new ArrayList<>(List.of(Path.of(System.getProperty("java.home"), "bin", "java").toString()));
        command.addAll(ManagementFactory.getRuntimeMXBean().getInputArguments());
        command.addAll(List.of("-Duser.home=" + home, "-Drocketmq.home.dir=" + home));
        command.add("-Dcom.rocketmq.remoting.client.connect.timeout=" + Admin.REQUEST_MS);
        command.addAll(options);
        command.add(mainClass);
        command.addAll(List.of(arguments));
        process = new ProcessBuilder(command).redirectErrorStream(true).start();
        reader = new Thread(() -> read(home.resolve("output")));
        reader.start();
    }

    private void read(Path file) {
        try (BufferedReader output = process.inputReader(StandardCharsets.UTF_8); PrintWriter copy = new PrintWriter(Files.newBufferedWriter(file), true)) {
            for (String line; (line = output.readLine()) != null; ) {
                copy.println(line);
                lines.add(new Line(line, System.currentTimeMillis()));
                if (exception == null && EXCEPTION.matcher(line).find()) exception = line;
            }
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** The matches in the output so far, in order. */
    List<MatchResult> matches(String regex) {
        Pattern pattern = Pattern.compile(regex);
        return List.copyOf(lines).stream().flatMap(line -> pattern.matcher(line.text).results()).toList();
    }

    /** The first group of each match. */
    List<String> find(String regex) {
        return matches(regex).stream().map(match -> match.group(1)).toList();
    }

    /** When the text was first printed. */
    long printedAt(String text) {
        return List.copyOf(lines).stream().filter(line -> line.text.contains(text)).findFirst().orElseThrow().atMillis;
    }

    /** Fails as soon as the program prints an exception, or ends without meeting the condition. */
    void await(String what, Callable<Boolean> condition) throws Exception {
        Check.await(() -> what + " of " + name + lastLine(), WAIT_SECONDS, () -> {
            boolean ended = !reader.isAlive(), met = condition.call();
            Check.that(exception == null, name + " printed " + Check.brief(exception));
            Check.that(met || !ended, name + " ended without " + what + lastLine());
            return met;
        });
    }

    /** Waits for that many matches, and returns all. */
    List<MatchResult> await(int count, String regex) throws Exception {
        await(count + " times '" + regex + "' in the output", () -> matches(regex).size() >= count);
        return matches(regex);
    }

    private String lastLine() {
        return lines.isEmpty() ? "; it printed nothing" : "; its last line: " + Check.brief(lines.get(lines.size() - 1).text);
    }

    @Override
    public void close() {
        // Unlike the process, its handle leaves the output open for the reader.
        process.toHandle().destroyForcibly();
        process.onExit().join();
    }
}
