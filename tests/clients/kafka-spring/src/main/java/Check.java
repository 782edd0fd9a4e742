import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.springframework.kafka.core.DefaultShareConsumerFactory;
import org.springframework.kafka.listener.*;

/** Spring Kafka's share container: Check HOST:PORT TOPIC GROUP DELIVERIES. It prints each delivery as VALUE:COUNT, and
 * stops when its input ends. */
public class Check {
    public static void main(String[] arguments) throws Exception {
        var factory = new DefaultShareConsumerFactory<String, String>(
            Map.of("bootstrap.servers", arguments[0]), StringDeserializer::new, StringDeserializer::new);
        var deliveries = new ConcurrentLinkedQueue<String>();
        var left = new CountDownLatch(Integer.parseInt(arguments[3]));
        var properties = new ContainerProperties(arguments[1]);
        properties.setGroupId(arguments[2]);
        properties.setShareAckMode(ContainerProperties.ShareAckMode.MANUAL);
        properties.setMessageListener((AcknowledgingShareConsumerAwareMessageListener<String, String>) (record, verdict, consumer) -> {
            short count = record.deliveryCount().orElseThrow();
            deliveries.add("\"" + record.value() + ":" + count + "\"");
            if (record.value().equals("poison")) verdict.reject();
            else if (record.value().equals("flaky") && count == 1) verdict.release();
            else verdict.acknowledge();
            left.countDown();
        });
        var container = new ShareKafkaMessageListenerContainer<>(factory, properties);
        container.setConcurrency(2);
        container.start();
        boolean isDone = left.await(120, TimeUnit.SECONDS);
        System.out.println(deliveries);
        System.out.flush();
        System.in.read();  // The container sends its last acknowledgements meanwhile.
        container.stop();
        System.exit(isDone ? 0 : 1);
    }
}
