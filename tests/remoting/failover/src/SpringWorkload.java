package workload;

import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.Banner;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.logging.LoggingSystem;

/** The workloads of the Spring Boot starter, with its default settings: one application for each. */
public final class SpringWorkload extends Workload {
    @EnableAutoConfiguration
    static class Application {}

    @RocketMQMessageListener(topic = "${topic}", consumerGroup = "${group}")
    static class Listener implements RocketMQListener<MessageExt> {
        @Value("${id}")
        String id;

        @Override
        public void onMessage(MessageExt message) {
            received(id, message);
        }
    }

    private SpringWorkload(String nameServers) {
        super(nameServers);
    }

    public static void main(String[] arguments) throws Exception {
        // Applications that start at the same time would race to set up the logging.
        System.setProperty(LoggingSystem.SYSTEM_PROPERTY, LoggingSystem.NONE);
        new SpringWorkload(arguments[0]).serve();
    }

    private SpringApplicationBuilder application(String... properties) {
        return new SpringApplicationBuilder(Application.class).bannerMode(Banner.Mode.OFF)
                .properties("rocketmq.name-server=" + nameServers).properties(properties);
    }

    @Override
    Sender startProducer(String group, String mode, String topic) {
        requireMode("sync", mode);
        RocketMQTemplate template = application("rocketmq.producer.group=" + group).run().getBean(RocketMQTemplate.class);
        return (key, body) -> template.syncSend(topic, body);
    }

    @Override
    Stoppable startConsumer(String id, String mode, String topic, String group) {
        requireMode("push", mode);
        return application("id=" + id, "topic=" + topic, "group=" + group).sources(Listener.class).run()::close;
    }

    private static void requireMode(String supported, String mode) {
        if (!mode.equals(supported)) {
            throw new IllegalArgumentException("mode " + mode + " is not supported, only " + supported);
        }
    }
}
