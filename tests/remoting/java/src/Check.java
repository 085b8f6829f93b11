import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.function.Supplier;

/** Assertions, and waits with a deadline. */
final class Check {
    /** Longer than the client's periodic route update (30 s) and rebalance (20 s) together. */
    static final int WAIT_SECONDS = 60;

    interface Action {
        void run() throws Exception;
    }

    private Check() {}

    static void that(boolean condition, String problem) {
        if (!condition) throw new AssertionError(problem);
    }

    static void equal(String what, Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) throw new AssertionError(what + ": expected " + brief(expected) + ", got " + brief(actual));
    }

    /** Compares in any order, counting duplicates. */
    static void sameElements(String what, Collection<String> expected, Collection<String> actual) {
        List<String> missing = without(expected, actual), extra = without(actual, expected);
        that(missing.isEmpty() && extra.isEmpty(), what + ": missing " + brief(missing) + ", unexpected or duplicate " + brief(extra));
    }

    static List<String> without(Collection<String> all, Collection<String> removed) {
        List<String> rest = new ArrayList<>(all);
        removed.forEach(rest::remove);
        return rest;
    }

    static <T extends Exception> T fails(String what, Class<T> type, Action action) throws Exception {
        try {
            action.run();
        } catch (Exception e) {
            if (type.isInstance(e)) return type.cast(e);
            throw e;
        }
        throw new AssertionError(what + " succeeded, but should fail");
    }

    static void await(String what, Callable<Boolean> condition) throws Exception {
        await(() -> what, WAIT_SECONDS, condition);
    }

    static void await(Supplier<String> what, int seconds, Callable<Boolean> condition) throws Exception {
        long deadline = System.nanoTime() + seconds * 1_000_000_000L;
        for (long pause = 10; !condition.call(); pause = Math.min(2 * pause, 250)) {
            if (System.nanoTime() > deadline) throw new AssertionError("waited " + seconds + " s for " + what.get());
            Thread.sleep(pause);
        }
    }

    static String brief(Object value) {
        String text = String.valueOf(value);
        return text.length() <= 400 ? text : text.substring(0, 400) + "... (" + text.length() + " characters)";
    }
}
