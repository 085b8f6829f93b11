import java.util.Map;

/** The tools of RocketMQ 4 have no cases of their own. */
final class VersionCases {
    private VersionCases() {}

    static void add(Map<String, Main.Body> cases) {}
}
