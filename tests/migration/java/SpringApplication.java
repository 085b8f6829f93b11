package migration;

import java.util.List;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.spring.annotation.ConsumeMode;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.Banner;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.logging.LoggingSystem;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/** An application of the Spring Boot starter, with its default settings. Each producer and consumer has its own context. */
public final class SpringApplication extends Application {
    @EnableAutoConfiguration
    static class Configuration {}

    abstract static class Listener implements RocketMQListener<MessageExt> {
        @Value("${id}")
        String id;
        @Value("${mode}")
        String mode;

        @Override
        public void onMessage(MessageExt message) {
            if (!consume(id, mode, message)) {
                throw new IllegalStateException("the message asks for a retry");
            }
        }
    }

    @RocketMQMessageListener(topic = "${topic}", consumerGroup = "${group}")
    static class Concurrent extends Listener {}

    @RocketMQMessageListener(topic = "${topic}", consumerGroup = "${group}", consumeMode = ConsumeMode.ORDERLY)
    static class Orderly extends Listener {}

    @RocketMQTransactionListener
    static class Decider implements RocketMQLocalTransactionListener {
        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(@SuppressWarnings("rawtypes") Message message, Object argument) {
            return checkLocalTransaction(message);
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(@SuppressWarnings("rawtypes") Message message) {
            return decide((byte[]) message.getPayload(),
                    RocketMQLocalTransactionState.COMMIT, RocketMQLocalTransactionState.ROLLBACK, RocketMQLocalTransactionState.UNKNOWN);
        }
    }

    public static void main(String[] arguments) {
        // Contexts that start at the same time would race to set up the logging.
        System.setProperty(LoggingSystem.SYSTEM_PROPERTY, LoggingSystem.NONE);
        new SpringApplication().serve();
    }

    private static ConfigurableApplicationContext run(Class<?> bean, String nameServers, String... properties) {
        SpringApplicationBuilder builder = new SpringApplicationBuilder(Configuration.class, bean).bannerMode(Banner.Mode.OFF)
                .properties("rocketmq.name-server=" + nameServers).properties(properties);
        if (!ACCESS_KEY.isEmpty()) {
            for (String client : List.of("rocketmq.producer", "rocketmq.consumer")) {
                builder.properties(client + ".access-key=" + ACCESS_KEY, client + ".secret-key=" + SECRET_KEY);
            }
        }
        return builder.run();
    }

    @Override
    Producer startProducer(String nameServers, String group) {
        ConfigurableApplicationContext context = run(Decider.class, nameServers, "rocketmq.producer.group=" + group);
        RocketMQTemplate template = context.getBean(RocketMQTemplate.class);
        return new Producer((topic, kind, argument, body) -> {
            Message<String> message = MessageBuilder.withPayload(body).build();
            return switch (kind) {
                case "level" -> template.syncSend(topic, message, template.getProducer().getSendMsgTimeout(), (int) argument);
                case "timer" -> template.syncSendDeliverTimeMills(topic, message, argument);
                case "ordered" -> template.syncSendOrderly(topic, message, Long.toString(argument));
                case "transaction" -> template.sendMessageInTransaction(topic, message, null);
                default -> template.syncSend(topic, message);
            };
        }, context::close);
    }

    @Override
    Client startConsumer(String id, String nameServers, String group, String topic, String mode) {
        Class<?> listener = mode.equals("orderly") ? Orderly.class : Concurrent.class;
        return run(listener, nameServers, "id=" + id, "mode=" + mode, "topic=" + topic, "group=" + group)::close;
    }
}
