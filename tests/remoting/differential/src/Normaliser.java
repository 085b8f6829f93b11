import com.alibaba.fastjson2.JSON;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.function.UnaryOperator;
import java.util.regex.Pattern;
import org.apache.rocketmq.common.message.MessageQueue;

/** Flattens a result to paths and values, without the times, ids and addresses that differ between any two runs. */
record Normaliser(UnaryOperator<String> rename) {
    private static final Pattern IGNORED = Pattern.compile(".*(Tps|Host|Addr)|brokerAddrs|remoteIP|dataVersion|commitLogOffset|storeSize"
        + "|bodyCRC|preparedTransactionOffset|delayTime|subVersion|rawRespBody|bornTimestamp|storeTimestamp");
    /** Only whether these are set counts. */
    private static final Pattern OPAQUE = Pattern.compile(".*Time[sS]tamp|timestamp|(offsetM|m)sgId|transactionId|recallHandle|popTime|extraInfo"
        + "|UNIQ_KEY|(DLQ_)?ORIGIN_MESSAGE_ID|POP_CK|1ST_POP_TIME|TIMER_(DELIVER|OUT|ENQUEUE|DEQUEUE)_MS|__transactionId__|.*Phyoffset");
    private static final int TEXT_MAX = 80;

    SortedMap<String, String> flatten(Object value) {
        SortedMap<String, String> fields = new TreeMap<>();
        add(fields, "result", value);
        return fields;
    }

    private void add(Map<String, String> fields, String path, Object value) {
        if (value == null) {
            return;
        }
        if (value instanceof Collection<?> collection) {
            List<Object> items = new ArrayList<>(collection);
            if (value instanceof Set) {
                items.sort(Comparator.comparing(item -> flatten(item).toString()));
            }
            fields.put(path, items.size() + " items");
            // Of a long list, the ends say enough.
            for (int index = 0; index < items.size(); index++) {
                if (index < 2 || index == items.size() - 1 || value instanceof Set) {
                    add(fields, path + "." + index, items.get(index));
                }
            }
        } else if (value instanceof Map<?, ?> map) {
            fields.put(path, "{}");
            map.forEach((key, item) -> addField(fields, path, text(key).replace('=', ':'), item));
        } else if (value instanceof MessageQueue || value instanceof Enum || !value.getClass().getName().startsWith("org.apache.")) {
            fields.put(path, text(value));
        } else {
            fields.put(path, "{}");
            for (Class<?> type = value.getClass(); type != Object.class; type = type.getSuperclass()) {
                for (Field field : type.getDeclaredFields()) {
                    if (!Modifier.isStatic(field.getModifiers()) && field.trySetAccessible()) {
                        try {
                            addField(fields, path, field.getName(), field.get(value));
                        } catch (IllegalAccessException error) {
                            throw new IllegalStateException(error);
                        }
                    }
                }
            }
        }
    }

    private void addField(Map<String, String> fields, String path, String name, Object value) {
        if (value != null && !IGNORED.matcher(name).matches()) {
            boolean opaque = OPAQUE.matcher(name).matches() && !value.toString().matches("0|-1|");
            add(fields, path + "." + name, opaque ? "set" : value);
        }
    }

    private String text(Object value) {
        String text = rename.apply(value instanceof byte[] bytes
            ? bytes.length > 1_000 ? bytes.length + " bytes #" + Arrays.hashCode(bytes) : new String(bytes, StandardCharsets.UTF_8)
            : value instanceof MessageQueue queue ? queue.getTopic() + "/" + queue.getBrokerName() + "/" + queue.getQueueId()
            : value instanceof long[] ? JSON.toJSONString(value) : value.toString());
        text = text.length() > TEXT_MAX ? text.substring(0, 20) + "... " + text.length() + " characters #" + text.hashCode() : text;
        return text.replaceAll("\\p{Cntrl}", "?");
    }
}
