import com.rabbitmq.client.*;
import java.util.*;
import java.util.concurrent.*;

/** Java's client 5.38, which reconnects automatically: Check HOST:PORT,HOST:PORT QUEUE ['command that kills a node'] */
public class Check {
    static final int COUNT = 300;

    public static void main(String[] args) throws Exception {
        String queue = args[1];
        ConnectionFactory factory = new ConnectionFactory();
        factory.setNetworkRecoveryInterval(500);
        factory.setRequestedHeartbeat(10);
        AddressResolver nodes = new ListAddressResolver(List.of(Address.parseAddresses(args[0]))) {
            @Override public List<Address> maybeShuffle(List<Address> all) { return all; } // the first one is killed
        };
        Connection reading = factory.newConnection(null, nodes, "reading"), writing = factory.newConnection(null, nodes, "writing");
        int first = reading.getPort();
        Channel in = reading.createChannel();
        in.queueDeclare(queue, true, false, false, Map.of("x-queue-type", "quorum"));
        in.basicQos(20);
        Set<Integer> done = ConcurrentHashMap.newKeySet(), refused = ConcurrentHashMap.newKeySet();
        int[] twice = {0};
        CountDownLatch all = new CountDownLatch(COUNT);
        List<String> wrong = new CopyOnWriteArrayList<>();
        in.basicConsume(queue, false, (tag, message) -> {
            int number = Integer.parseInt(new String(message.getBody()));
            long delivery = message.getEnvelope().getDeliveryTag();
            try {
                if (number % 10 == 0 && refused.add(number)) {
                    in.basicNack(delivery, false, true);
                    return;
                }
                if (!"java".equals(message.getProperties().getHeaders().get("from").toString())) wrong.add("lost its headers");
                if (done.contains(number)) twice[0]++;
                else if ((number % 10 != 0 || message.getEnvelope().isRedeliver()) && done.add(number)) all.countDown(); // what was put back has to say so
                in.basicAck(delivery, false);
            } catch (AlreadyClosedException lost) {
                // It comes again once the connection is back.
            }
        }, tag -> wrong.add("cancelled"));

        AMQP.BasicProperties persistent = new AMQP.BasicProperties.Builder().deliveryMode(2).headers(Map.of("from", "java")).build();
        Channel out = null;
        for (int number = 0; number < COUNT; ) {
            if (number == COUNT / 2 && args.length > 2) {
                new ProcessBuilder("sh", "-c", args[2]).inheritIO().start().waitFor();
                args = new String[] {args[0], queue};
            }
            try {
                if (out == null) {
                    out = writing.createChannel();
                    out.confirmSelect();
                }
                out.basicPublish("", queue, true, persistent, Integer.toString(number).getBytes());
                out.waitForConfirmsOrDie(20_000);
                number++;
            } catch (java.io.IOException | ShutdownSignalException | TimeoutException lost) {
                out = null;
                Thread.sleep(200);
            }
        }
        boolean there = all.await(240, TimeUnit.SECONDS);
        Channel last = writing.createChannel();
        last.queueDelete(queue);
        System.out.printf("{\"done\": %d, \"requeued\": %d, \"twice\": %d, \"moved\": %b}%n", done.size(), refused.size(), twice[0], reading.getPort() != first);
        wrong.forEach(System.err::println);
        System.exit(there && wrong.stream().allMatch("cancelled"::equals) ? 0 : 1);
    }
}
